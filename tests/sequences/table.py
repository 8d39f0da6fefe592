"""The samples of a setting as one table, whose held-out rows give its statistics."""

from functools import cache

import numpy as np
import pandas as pd

from dfl_unlearn import ForgetRequest, PeerData

COLUMNS, HELD_OUT = ["a", "b", "c"], 24
FIRST_HELD_OUT = 1000
"""A world numbers the held-out rows from here, beyond those of peers that join."""
ASSUMED_PUBLIC = {
    "scale of the features: assumed",
    "default training settings: assumed",
}


def read(table, num_classes=3):
    options = {"peer": "site", "id": "name", "split": "by_id"}
    return PeerData.from_table(table, "label", num_classes=num_classes, **options)


@cache
def names():
    """Return ids that are trained on, and ids that are held out."""
    pool = [f"name-{k}" for k in range(200)]
    trained = read(pd.DataFrame({"name": pool, "site": 0, "label": 0, "a": 1.0})).ids
    return list(trained), [name for name in pool if name not in trained]


def table_data(peers, changed, *, regression=False):
    """Return the peers' samples and held-out rows; ``changed`` ones of these differ.

    In a regression, unchanged rows of peer 1 lie far out and halve the default rate.
    """
    inputs, labels = map(np.concatenate, zip(*peers, strict=True))
    size, tests = len(labels), np.arange(HELD_OUT)
    held_out = np.random.default_rng(2).uniform(-3, 3, size=(HELD_OUT, len(COLUMNS)))
    differs = np.isin(FIRST_HELD_OUT + tests, changed)
    held_out[differs] *= -1
    if regression:
        held_out[(tests % len(peers) == 1) & ~differs] *= 30
    table = pd.DataFrame(10 * np.r_[inputs, held_out] + 50, columns=COLUMNS)
    table["label"] = np.r_[labels, tests % 3]
    table["site"] = np.r_[np.arange(size) * len(peers) // size, tests % len(peers)]
    table["name"] = names()[0][:size] + names()[1][:HELD_OUT]
    return read(table, 0 if regression else 3)


def joining_rows(run, inputs, labels):
    rows = pd.DataFrame(10 * inputs + 50, columns=COLUMNS)
    return rows.assign(name=[f"new-{run.data.n}-{k}" for k in rows.index]), labels


def with_held_out_record(run, request):
    """Name a request's samples by id, together with a record that is held out."""
    held_out = names()[1][len(run.carried_out)]
    return ForgetRequest.records([*run.data.ids[request.mask(run.data)], held_out])


def covered_test_rows(outcome):
    """Return the held-out rows that an outcome claims to have forgotten too."""
    claim = outcome.certificate
    if claim is None or ASSUMED_PUBLIC.intersection(claim.reasons):
        return []
    return forgotten_test_rows(outcome)


def forgotten_test_rows(outcome):
    """Return the held-out rows that belong to the forget set of an outcome."""
    data, request = outcome.run.data, outcome.request
    if data.preprocessing is None:
        return []
    tests = np.arange(HELD_OUT)
    covered = np.isin(data.test_owners, request.peers)
    if request.kind == "class":
        covered &= tests % 3 == request.class_id
    elif request.kind != "peer" and not request.is_whole_peers:
        covered = np.isin(tests, request.test_items)
    return (FIRST_HELD_OUT + tests[covered]).tolist()
