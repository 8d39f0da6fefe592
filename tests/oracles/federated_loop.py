"""Federated and decentralized training with one module and optimizer per client.

- FedAvg (McMahan et al. 2017): the sampled clients train, and the server takes the
  weighted mean of their models. Flower's ``FedAvg`` computes it.
- FedPer (Arivazhagan et al. 2019) and FedBN (Li et al. 2021): personal layers train as
  if the client were alone, and are never sent.
- D-SGD (Lian et al. 2017): peers average with their neighbours, after the local steps
  or concurrently with them.

These papers define neither weights on gradients nor FedAvg's weights in gossip. Both
follow docs/derivations.md and docs/training.md.
"""

import copy

import numpy as np
import torch


class Client:
    """A module with its optimizer; ``personal`` names layers."""

    def __init__(self, module, make_optimizer, personal):
        self.module = copy.deepcopy(module).train()
        self.make_optimizer = make_optimizer
        self.restart_optimizer()
        self.shared = [
            value
            for name, value in self.module.state_dict(keep_vars=True).items()
            if name.rpartition(".")[0] not in personal
        ]
        self.is_parameter = np.concatenate(
            [np.full(value.numel(), value.requires_grad) for value in self.shared]
        )

    def restart_optimizer(self):
        self.optimizer = self.make_optimizer(self.module.parameters())

    def fit(self, batches, loss, rate, gradient_weight):
        self.optimizer.param_groups[0]["lr"] = rate
        for inputs, targets in batches:
            self.optimizer.zero_grad()
            loss(self.module(inputs), targets).backward()
            for value in self.shared:
                if value.requires_grad:
                    value.grad *= gradient_weight
            self.optimizer.step()

    def send(self):
        return torch.cat([v.detach().double().flatten() for v in self.shared]).numpy()

    def receive(self, vector):
        parts = torch.tensor(vector).split([value.numel() for value in self.shared])
        for value, part in zip(self.shared, parts, strict=True):
            value.data.copy_(part.view_as(value))


def fedavg(models, examples):
    """Return Flower's aggregate of the rows of ``models`` that have examples."""
    from flwr.common import FitRes, ndarrays_to_parameters, parameters_to_ndarrays
    from flwr.server.strategy import FedAvg

    results = [
        (None, FitRes(None, ndarrays_to_parameters([model]), int(count), {}))
        for model, count in zip(models, examples, strict=True)
        if count
    ]
    strategy = FedAvg(fit_metrics_aggregation_fn=lambda _: {})
    return parameters_to_ndarrays(strategy.aggregate_fit(1, results, [])[0])[0]


def gossip(before, after, examples, mixing, *, is_parameter, concurrent):
    """Return the mixed models. Their mean parameters move as FedAvg's do."""
    gains = len(examples) * examples / max(examples.sum(), 1)
    updates = (after - before) * np.where(is_parameter, gains[:, None], 1.0)
    return mixing @ before + updates if concurrent else mixing @ (before + updates)
