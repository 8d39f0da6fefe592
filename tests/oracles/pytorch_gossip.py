"""Gossip training as a PyTorch user writes it: a module and an optimizer per peer."""

import copy

import torch


def gossip(module, step_loss, optimizer, weights, batches, *, scheduler=None, local=()):
    """Return every peer's module after local steps and averaging of state dicts.

    Args:
        module: The initial module; it is copied.
        step_loss: (module, inputs, labels) -> the loss of a batch.
        optimizer: Parameters -> their optimizer.
        weights: The dense mixing matrix.
        batches: ``batches[round][peer]`` lists the (inputs, labels) of its steps.
        scheduler: Optimizer -> its scheduler, which is stepped once per round.
        local: Names of the layers that are not averaged.
    """
    peers = [copy.deepcopy(module).train() for _ in weights]
    optimizers = [
        optimizer([p for p in peer.parameters() if p.requires_grad]) for peer in peers
    ]
    schedulers = [scheduler(each) for each in optimizers] if scheduler else []
    for steps_of_peers in batches:
        for peer, rule, steps in zip(peers, optimizers, steps_of_peers, strict=True):
            for inputs, labels in steps:
                rule.zero_grad()
                step_loss(peer, inputs, labels).backward()
                rule.step()
        for each in schedulers:
            each.step()
        sent = [copy.deepcopy(peer.state_dict()) for peer in peers]
        for peer, shares, own in zip(peers, weights, sent, strict=True):
            peer.load_state_dict(
                {
                    name: value
                    if name.rpartition(".")[0] in local
                    else _average([state[name] for state in sent], shares)
                    for name, value in own.items()
                }
            )
    return [peer.eval() for peer in peers]


def _average(values, shares):
    mean = torch.zeros_like(values[0], dtype=torch.float64)
    for value, share in zip(values, shares, strict=True):
        mean += float(share) * value.double()
    return (mean if values[0].is_floating_point() else mean.round()).to(values[0])
