"""Small runs of private training for which the pairwise bound is proven."""

from dataclasses import replace
from functools import cache

import numpy as np

from dfl_unlearn import (
    DpGossip,
    ForgetRequest,
    LocalSteps,
    PeerData,
    SimulationConfig,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.events.backend import make_local_backend
from dfl_unlearn.models.zoo import logistic

ONE = ForgetRequest.samples(0, [0])
TRAINER = DpGossip(rate=1, clip_norm=2.1, noise_multiplier=10)


def unit_data(sizes, classes=2, **options):
    """Three features of norm 1; the labels take turns."""
    draw = np.random.default_rng(0)

    def rows(count):
        x = draw.normal(size=(count, 3))
        labels = np.arange(count) % classes if classes else draw.normal(size=count)
        return x / np.linalg.norm(x, axis=1, keepdims=True), labels

    options = {"norm_bound": 1.0, "num_classes": classes, **options}
    return PeerData.from_tensors([rows(n) for n in sizes], rows(6), **options)


def private_run(
    topology="ring", peers=8, *, data=None, model=None, l2=0.0, rate=0.1, **settings
):
    """Logistic regression with the learning rate ``rate``: c = 1 - rate * l2."""
    config = SimulationConfig.plain(
        rounds=10,
        trainer=TRAINER,
        local=LocalSteps(learning_rate=rate),
        evaluate_every=0,
        kernel="stacked" if model is None else "auto",
    )
    data = data or unit_data([4] * peers)
    model = model or logistic((3,), data.num_classes, l2=l2)
    return simulate(topology, data, model, replace(config, **settings))


@cache
def private_outcome():
    return unlearn(private_run(), ONE, "dp-gossip", reference=True)


def states_by_round(setup, state, rounds):
    """Yield the models ``(N, P)`` after each round of the real engine."""
    backend = make_local_backend(setup.config)
    backend.start(setup, state)
    for t in range(rounds):
        backend.advance(t)
        yield backend.gather().params.numpy().copy()
    backend.close()
