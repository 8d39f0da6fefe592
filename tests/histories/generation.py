"""Random histories of a run, and their data in two worlds that differ in one value."""

import random
from dataclasses import dataclass

import numpy as np
import pandas as pd
import torch
from histories.own_protocols import MISTAKES
from torch import nn

import dfl_unlearn as dfl

SITES = {"north": 34, "east": 20, "south": 26}
NEWCOMERS = 24
FEATURES = ["age", "dose"]
PUBLIC = {"age": (50.0, 10.0), "dose": (2.0, 1.0)}
TABLES = {
    "table": {},
    "table split by position": {"split": "random"},
    "table without sites": {"peer": None, "peers": list(SITES)},
    "table scaled by its training set": {"statistics": "train"},
    "table with public figures": {"statistics": PUBLIC},
    "table with gaps": {"missing": "impute"},
    "table with texts": {"one_hot": ["ward"], "statistics": PUBLIC},
    "regression": {"num_classes": 0},
}
KINDS = ("tensors", "tensors with ids", *TABLES)
PROTOCOLS = {
    "retrain": {},
    "fine-tune": {"rounds": 2},
    "noisy-fine-tune": {"rounds": 2},
    "newton-fisher": {},
    "rr-du": {"hops": 6},
    "fast-retrain": {},
    "dp-gossip": {},
    "langevin": {"epsilon": 8.0, "most_rounds": 20},
    "one-shot-newton": {},
    "own": {},
}
PRIVATE = ("retrain", "fine-tune", "noisy-fine-tune", "dp-gossip", "langevin", "own")
OPEN = tuple(name for name in PROTOCOLS if name not in ("dp-gossip", "langevin"))
CHANGES = ("join", "request", "rate", "models", "samples", "code", "rounding", "copy")
"""How two branches come to differ."""


@dataclass(frozen=True)
class History:
    """A run's settings, the value in which its worlds differ, and its steps.

    ``place`` says whose row has that value: a training or a held-out one of the first
    peers, or one of the peer that joins. A step is a method of ``Player`` with its
    arguments.
    """

    seed: int
    kind: str
    model: str
    is_private: bool
    is_file: bool
    has_own_rate: bool
    place: str
    value: str
    steps: tuple


def draw_history(seed):
    """Return a history in which the row is forgotten exactly, and later erased."""
    draw = random.Random(seed)
    kind, is_private = draw.choice(KINDS), draw.random() < 0.5
    places = ["training", "training", "joined"] + ["held-out"] * 2 * (kind in TABLES)
    place = draw.choice(places)

    def protocol():
        ends_privacy = draw.random() < 0.1
        return draw.choice(PRIVATE if is_private and not ends_privacy else OPEN)

    def step():
        size = draw.choice(["sample"] * 4 + ["held-out", "peer"])
        follows = draw.choice(["train", protocol(), protocol()])
        return draw.choice(
            [
                ("train",),
                ("request", protocol(), size),
                ("request", protocol(), size),
                ("trial", protocol()),
                ("join",),
                ("branch", draw.choice(CHANGES), follows),
                ("branch", draw.choice(CHANGES), follows),
                ("branch", "variable", "own"),
                ("send_samples",) if is_private else ("train",),
                ("reference",),
                ("save",),
                ("reopen",),
                ("measure",),
                ("erase",),
            ]
        )

    before = [step() for _ in range(draw.randint(1, 4))]
    if place == "joined":
        before.insert(draw.randint(0, len(before)), ("join",))
    model = draw.choice(["convex", "convex", "mlp", "module", "ridge-head"])
    exact = draw.choice(["retrain", "fast-retrain"])
    if is_private:
        model, exact = model.replace("ridge-head", "convex"), "retrain"
    elif model == "ridge-head":
        exact = draw.choice(["retrain", "one-shot-newton"])
    after = [step() for _ in range(draw.randint(0, 2))]
    has_owner = kind != "table without sites" or place != "held-out"
    return History(
        seed=seed,
        kind=kind,
        model=model,
        is_private=is_private,
        is_file=kind in TABLES and draw.random() < 0.5,
        has_own_rate=draw.random() < 0.6,
        place=place,
        value=draw.choice(["feature", "feature", "outlier", "label", "odd"]),
        steps=(
            ("start", draw.random() < 0.5),
            *before,
            ("certify_the_row", draw.choice(MISTAKES)),
            ("forget_the_row", exact, draw.random() < 0.25 and has_owner),
            *after,
            ("save",),
            ("erase",),
        ),
    )


def is_mistake(step):
    """Return whether the package ought to refuse a step."""
    is_wrong = step[0] == "certify_the_row" and step[1] != "none"
    return is_wrong or step[0] == "send_samples"


class Module(nn.Module):
    """A user's network, whose ``gain`` stands for an edit of its code."""

    def __init__(self, inputs, outputs, gain=1.0):
        super().__init__()
        self.layer, self.gain = nn.Linear(inputs, outputs), gain
        nn.init.zeros_(self.layer.weight)
        nn.init.zeros_(self.layer.bias)

    def forward(self, x):
        return self.layer(torch.tanh(self.gain * x)).squeeze(-1)


def rows(history, count, prefix):
    """Return patients with the ids ``prefix`` 0, 1 and so on."""
    draw = np.random.default_rng([history.seed, *prefix.encode()])
    table = pd.DataFrame(
        {
            "id": [f"{prefix}{k}" for k in range(count)],
            "age": draw.normal(50, 10, count).round(1),
            "dose": draw.normal(2, 1, count).round(2),
        }
    )
    risk = (table["age"] - 50) / 10 + table["dose"] - 2
    is_regression = history.kind == "regression"
    table["label"] = (120 + 9 * risk).round(1) if is_regression else (risk > 0) * 1
    if history.kind == "table with texts":
        table["ward"] = draw.choice(["a", "b", "c"], count)
    if history.kind == "table with gaps":
        table.loc[::7, "dose"] = np.nan
    return table


def changed(history, table, name):
    """Return a table in which one value of the row with this id is another."""
    table, row = table.copy(), table["id"] == name
    may_be_new = history.place != "joined"  # a join refuses an unknown category
    if history.value == "odd" and history.kind == "table with texts" and may_be_new:
        table.loc[row, "ward"] = "a ward of its own"
    elif history.value == "odd" and history.kind == "table with gaps":
        table.loc[row, "age"] = np.nan
    elif history.value != "label":
        table.loc[row, "age"] += 70 if history.value == "outlier" else 7
    elif history.kind == "regression":
        table.loc[row, "label"] += 11
    else:
        table.loc[row, "label"] = 1 - table.loc[row, "label"]
    return table


def tensors(table):
    inputs = (table[FEATURES].to_numpy() - [50, 2]) / [10, 1]
    return torch.tensor(inputs, dtype=torch.float32), torch.tensor([*table["label"]])


def peer_data(history, table):
    """Return the first peers' data; a file is written to the working directory."""
    table = table.assign(site=np.repeat(list(SITES), list(SITES.values())))
    if history.kind in TABLES:
        options = {"peer": "site", "id": "id"} | TABLES[history.kind]
        source = table if options["peer"] else table.drop(columns="site")
        if history.is_file:
            source.to_csv("patients.csv", index=False)
            source = "patients.csv"
        if history.kind != "regression":
            options = options | {"classes": [0, 1]}
        return dfl.PeerData.from_table(source, "label", **options)
    own = {site: table[table["site"] == site] for site in SITES}
    ids = {site: [*part["id"]] for site, part in own.items()}
    return dfl.PeerData.from_tensors(
        {site: tensors(part) for site, part in own.items()},
        tensors(rows(history, 12, "T")),
        num_classes=2,
        ids=ids if history.kind == "tensors with ids" else None,
    )
