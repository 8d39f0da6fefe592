"""Remaining influence for softmax regression: two worlds, trained in plain loops."""

from hashlib import sha256

import numpy as np
from scipy.special import softmax


def twin_samples(inputs, labels, gone, *, seed, keep_labels):
    """Replace each forgotten sample by a retained one, from the documented key."""
    text = f"dfl-unlearn/1|{seed}|forget|twin|-|0|0"
    key = int.from_bytes(sha256(text.encode()).digest()[:16], "big")
    retained = np.flatnonzero(~gone)
    draws = np.random.Generator(np.random.Philox(key=key))
    picks = draws.integers(len(retained), size=gone.sum())
    other_inputs, other_labels = inputs.copy(), labels.copy()
    for row, pick in zip(np.flatnonzero(gone), picks, strict=True):
        other_inputs[row] = inputs[retained[pick]]
        if not keep_labels:
            other_labels[row] = labels[retained[pick]]
    return other_inputs, other_labels


def probabilities(theta, x):
    """A model is its weight matrix by rows, then its bias."""
    classes = len(theta) // (len(x) + 1)
    return softmax(theta[:-classes].reshape(classes, -1) @ x + theta[-classes:])


def gradient(theta, x, label):
    error = probabilities(theta, x)
    error[label] -= 1
    return np.concatenate([np.outer(error, x).ravel(), error])


def gossip(models, inputs, labels, owner, keep, *, weights, rounds, rate, l2):
    """Full-batch steps, then averaging; the peers with samples share the objective."""
    active = sorted(set(owner[keep]))
    for _ in range(rounds):
        moved = models.copy()
        for peer in active:
            rows = np.flatnonzero(keep & (owner == peer))
            total = sum(gradient(models[peer], inputs[k], labels[k]) for k in rows)
            step = total / len(rows) + l2 * models[peer]
            moved[peer] -= rate * len(models) / len(active) * step
        models = weights @ moved
    return models


def distances(ours, theirs, forgotten_inputs):
    """Each peer's L2 distance of parameters, and its mean total variation."""
    parameters, predictions = [], []
    for one, other in zip(ours, theirs, strict=True):
        parameters.append(np.sqrt(((one - other) ** 2).sum()))
        variations = [
            np.abs(probabilities(one, x) - probabilities(other, x)).sum() / 2
            for x in forgotten_inputs
        ]
        predictions.append(np.mean(variations))
    return np.array([parameters, predictions])


def distances_around_fine_tuning(
    initial,
    inputs,
    labels,
    owner,
    gone,
    *,
    seed,
    keep_labels,
    tuning_rounds,
    **training,
):
    """Return the distances between the worlds, before and after, each ``(2, N)``."""
    twin = twin_samples(inputs, labels, gone, seed=seed, keep_labels=keep_labels)
    tuning = training | {"rounds": tuning_rounds}
    before, after = [], []
    for x, y in ((inputs, labels), twin):
        before.append(gossip(initial, x, y, owner, np.ones_like(gone), **training))
        after.append(gossip(before[-1], x, y, owner, ~gone, **tuning))
    return distances(*before, inputs[gone]), distances(*after, inputs[gone])


def course_of_fine_tuning(
    initial,
    inputs,
    labels,
    owner,
    gone,
    *,
    seed,
    keep_labels,
    arrival,
    tuning_rounds,
    rates,
    tuning_rate,
    **training,
):
    """Return each peer's distance to its twin without a request, and with one.

    The first has a row for the rounds 0 to R. The second has one for the result of
    fine-tuning after round ``arrival``, and one for each later round.
    """
    twin = twin_samples(inputs, labels, gone, seed=seed, keep_labels=keep_labels)
    everything, worlds = np.ones_like(gone), []
    for x, y in ((inputs, labels), twin):

        def trained(models, keep, rate, rounds=1, x=x, y=y):
            return gossip(
                models, x, y, owner, keep, rounds=rounds, rate=rate, **training
            )

        plain = [initial]
        for rate in rates:
            plain.append(trained(plain[-1], everything, rate))
        asked = [trained(plain[arrival], ~gone, tuning_rate, tuning_rounds)]
        for rate in rates[arrival:]:
            asked.append(trained(asked[-1], ~gone, rate))
        worlds.append((np.array(plain), np.array(asked)))
    return [np.linalg.norm(a - b, axis=2) for a, b in zip(*worlds, strict=True)]
