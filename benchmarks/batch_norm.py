"""Training time of torchvision's ResNet-18, relative to a plain PyTorch gossip loop.

Both sides train four peers on a ring with 128 images of CIFAR-10 each, for rounds of
one epoch, average parameters and running statistics, and score every peer at the end.
They alternate three times in one process and thread. The result is the median of the
ratios of CPU time.

    python benchmarks/batch_norm.py
"""

import copy
import statistics
import time
from collections.abc import Callable

import torch
from torch import nn
from torchvision.models import resnet18

from dfl_unlearn import (
    ExecutionConfig,
    LocalSteps,
    PeerData,
    RngTree,
    SimulationConfig,
    simulate,
)

PEERS, IMAGES, BATCH, REPETITIONS = 4, 128, 32, 3
ROUNDS = 3, 12  # a short run shows the fixed cost of checking the module
RATE, MOMENTUM = 0.02, 0.9


def ours(module: nn.Module, data: PeerData, rounds: int) -> float:
    """Train with this package; return the mean test accuracy."""
    local = LocalSteps(
        epochs=1, batch_size=BATCH, learning_rate=RATE, momentum=MOMENTUM
    )
    config = SimulationConfig.plain(rounds=rounds, local=local, evaluate_every=0)
    run = simulate("ring", data, module, config, execution=ExecutionConfig())
    assert run.history is not None
    return float(run.history.accuracy[-1].mean())


def plain(module: nn.Module, data: PeerData, rounds: int) -> float:
    """Train with one module and optimizer per peer; return the mean test accuracy."""
    peers = [copy.deepcopy(module).train() for _ in range(PEERS)]
    rules = [torch.optim.SGD(x.parameters(), RATE, momentum=MOMENTUM) for x in peers]
    order = RngTree(0).torch("batch")
    for _ in range(rounds):
        for i, (peer, rule) in enumerate(zip(peers, rules, strict=True)):
            own = data.local(i)
            for rows in torch.randperm(len(own), generator=order).split(BATCH):
                rule.zero_grad()
                logits = peer(own.inputs[rows] / 255)
                nn.functional.cross_entropy(logits, own.labels[rows]).backward()
                rule.step()
        for values in zip(*(x.state_dict().values() for x in peers), strict=True):
            means = [
                (values[i - 2] + values[i - 1] + values[i]) / 3 for i in range(PEERS)
            ]
            for i, mean in enumerate(means):
                values[i - 1].copy_(mean)
    with torch.no_grad():
        images, labels = data.test.inputs / 255, data.test.labels
        right = [peer.eval()(images).argmax(1) == labels for peer in peers]
    return float(torch.stack(right).float().mean())


def seconds(train: Callable[..., float], data: PeerData, rounds: int) -> float:
    """Return the CPU time of one training, and print it with its accuracy."""
    module, began = resnet18(num_classes=10), time.process_time()
    accuracy = train(module, data, rounds)
    taken = time.process_time() - began
    print(f"{train.__name__:5}  {taken:5.1f} s  accuracy {accuracy:.3f}")
    return taken


def main() -> None:
    """Print the times and their ratio."""
    torch.set_num_threads(1)
    sizes = {"rows": PEERS * IMAGES, "test_rows": 128}
    data = PeerData.load("cifar10", peers=PEERS, dataset_options=sizes)
    for rounds in ROUNDS:
        ratios = [
            seconds(ours, data, rounds) / seconds(plain, data, rounds)
            for _ in range(REPETITIONS)
        ]
        print(f"{rounds} rounds, ours / plain: {statistics.median(ratios):.2f}")


if __name__ == "__main__":
    main()
