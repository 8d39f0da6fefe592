"""The rival ``batched loop``: gossip training of all peers at once in plain PyTorch.

It is what one would write for a study of small models: stacked weights, one batched
product per layer, autograd and a dense mixing matrix. It samples with replacement,
and evaluates only at the end.
"""

import torch
from torch import Tensor
from torch.nn import functional

from dfl_unlearn import TrainedRun


def features(inputs: Tensor) -> Tensor:
    rows = inputs.flatten(1).float()
    return rows / 255 if inputs.dtype == torch.uint8 else rows


def logits(weights: list[Tensor], inputs: Tensor) -> Tensor:
    """Map ``(peers, features, samples)`` to ``(peers, classes, samples)``."""
    hidden = torch.baddbmm(weights[1][..., None], weights[0], inputs)
    return logits(weights[2:], hidden.relu()) if weights[2:] else hidden


def repeat_training(run: TrainedRun) -> float:
    """Take the steps of a linear model's or ReLU MLP's run; return the accuracy."""
    data, local, rounds = run.data, run.config.local, run.config.rounds
    inputs, labels = features(data.store.inputs), data.store.labels
    offsets = torch.tensor(data.offsets)[:, None]
    starts, sizes = offsets[:-1], offsets.diff(dim=0)
    shape = data.n, min(local.batch_size, int(sizes.max()))
    initial = run.model.initial(run.rng).float()
    weights = [
        segment.view(initial).expand(data.n, *segment.shape).clone().requires_grad_()
        for segment in run.model.segments.values()
    ]
    optimizer = torch.optim.SGD(weights, 0.1, local.momentum, weight_decay=run.model.l2)
    mixing = torch.tensor(run.topology.weights.toarray()).float()
    generator = torch.Generator().manual_seed(run.config.public_seed)
    for t in range(rounds):
        optimizer.param_groups[0]["lr"] = local.rate(t, rounds)
        for _ in range(local.steps):
            rows = starts + (torch.rand(shape, generator=generator) * sizes).long()
            outputs = logits(weights, functional.embedding(rows, inputs).mT)
            optimizer.zero_grad()
            # The sum of the peers' mean losses.
            (data.n * functional.cross_entropy(outputs, labels[rows])).backward()
            optimizer.step()
        for stacked in weights:
            stacked.data = (mixing @ stacked.data.flatten(1)).view_as(stacked)
    with torch.no_grad():
        test = features(data.test.inputs).T.expand(data.n, -1, -1)
        correct = logits(weights, test).argmax(1) == data.test.labels
    return float(correct.float().mean())
