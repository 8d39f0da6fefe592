"""On real data, a default either keeps the model's score or says that it did not."""

from functools import lru_cache, partial

import numpy as np
import pandas as pd
import pytest
from torch import nn

from dfl_unlearn import (
    FastRetrain,
    ForgetRequest,
    LocalSteps,
    PeerData,
    SimulationConfig,
    simulate,
    unlearn,
)
from dfl_unlearn.data.formats.search_path_and_subsets import search_folders
from dfl_unlearn.errors import MissingDataError

pytestmark = [pytest.mark.slow, pytest.mark.data]

PEER, SAMPLES = ForgetRequest.whole_peer(3), ForgetRequest.samples(3, range(10))
PROTOCOLS = ("newton-fisher", "rr-du", "one-shot-newton", "fast-retrain")


def data_file(name):
    for folder in search_folders(None):
        if (folder / name).is_file():
            return folder / name
    pytest.skip(f"{name} is not below DFL_UNLEARN_DATA")


def heart():
    return PeerData.from_table(data_file("heart/heart.csv"), "disease", peer="hospital")


def parkinsons():
    table = pd.read_csv(data_file("parkinsons/parkinsons_updrs.tsv"), sep="\t")
    table = table.drop(columns="motor_UPDRS")
    return PeerData.from_table(table, "total_UPDRS", peer="subject#")


def small_mnist(peers, classes=None):
    """MNIST at 7 x 7 pixels; without ``classes`` per peer, neighbours share a class."""
    try:
        full = PeerData.load("mnist", peers, "shards", per_peer=classes or 1)
    except MissingDataError as error:
        pytest.skip(str(error))
    train, test = (
        nn.functional.avg_pool2d(part.inputs.float(), 4).round().byte()
        for part in (full.store, full.test)
    )
    parts = [(train[r], full.store.labels[r]) for r in map(full.rows, range(peers))]
    if classes is None:
        parts.sort(key=lambda part: float(part[1].double().mean()))
    return PeerData.from_tensors(parts, (test, full.test.labels))


EPOCHS = LocalSteps(learning_rate=0.05, batch_size=32, epochs=1)
SETTINGS = {  # data, model, request and training
    "heart, softmax": (heart, "logistic", PEER, {}),
    "heart, MLP": (heart, "mlp", PEER, {}),
    "Parkinson's, linear": (parkinsons, "linear", PEER, {"rounds": 100}),
    "Parkinson's, MLP": (parkinsons, "mlp", PEER, {}),
    "one class each": (partial(small_mnist, 10, 1), "mlp", SAMPLES, {}),
    "regions of a ring": (partial(small_mnist, 100), "logistic", PEER, {"rounds": 50}),
    "constant learning rate": (
        partial(small_mnist, 10, 2),
        "logistic",
        PEER,
        {"config": SimulationConfig.plain(rounds=20, local=EPOCHS)},
    ),
}
LOSSES = {
    ("constant learning rate", "newton-fisher"),
    ("one class each", "at-peer"),
    ("Parkinson's, MLP", "rr-du"),
}
"""The cells that lose accuracy; all others must keep it."""


@lru_cache(maxsize=1)
def trained_and_retrained(setting):
    load, model, request, training = SETTINGS[setting]
    run = simulate("ring", load(), model, **training)
    return run, unlearn(run, request, "retrain")


def score(run, data, params):
    """Return the models' mean accuracy, or their negative mean squared error.

    Retraining recomputes the means and standard deviations of a table. ``data`` must
    therefore have the same scale as the data that ``params`` were trained on.
    """
    test = data.test
    outputs = run.model.predict_all(params, test.inputs)
    if run.data.num_classes:
        return float((outputs.argmax(-1) == test.labels).double().mean())
    return -float((outputs - test.labels).square().mean())


@pytest.mark.parametrize(
    ("setting", "protocol"),
    sorted({(s, p) for s in SETTINGS for p in PROTOCOLS} | LOSSES),
)
def test_a_default_is_not_worse_than_retraining_in_silence(setting, protocol):
    run, retrained = trained_and_retrained(setting)
    outcome = unlearn(run, SETTINGS[setting][2], protocol)
    peers = [3] if protocol == "at-peer" else np.arange(run.data.n)

    def best(result):
        """Count a network with the average of its models, if that is better."""
        params = result.state.params[peers]
        average = params.mean(0)[None]
        return max(score(run, result.data, params), score(run, result.data, average))

    anchor = min(best(run), best(retrained))
    points = max(0.03, 10 / len(run.data.test))
    margin = points if run.data.num_classes else 0.1 * abs(anchor)
    worse = score(run, outcome.data, outcome.state.params[peers]) < anchor - margin
    # Where fast-retrain repeats the training, it has the very models of retraining.
    worse &= not outcome.state.params.equal(retrained.state.params)
    assert worse == ((setting, protocol) in LOSSES)
    if worse:
        assert sum("lost accuracy" in note for note in outcome.notes) == 1


def test_on_a_long_ring_summed_steps_beat_retraining_and_the_token():
    run, retrained = trained_and_retrained("Parkinson's, MLP")
    summed = unlearn(run, PEER, FastRetrain(solver="summed"))
    token = unlearn(run, PEER, FastRetrain(solver="token"))
    best = score(run, summed.data, summed.state.params)
    for other in (retrained, token):
        assert score(run, other.data, other.state.params) < best
    assert summed.cost.simulated_seconds <= 0.8 * retrained.cost.simulated_seconds
    assert retrained.cost.simulated_seconds < token.cost.simulated_seconds
