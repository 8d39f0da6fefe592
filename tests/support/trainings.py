"""Tiny runs of every registered trainer, variant and schedule, for contract suites.

A variant is a trainer with one other value in a field that is a choice or a switch. Run
as a script with a folder and cases, it begins each there in a process that is killed.
"""

import os
import signal
import sys
from dataclasses import fields, replace
from functools import cache
from pathlib import Path
from typing import Literal, get_args, get_origin, get_type_hints

import networkx as nx
import pytest
from networks import blobs

from dfl_unlearn._core.crash_test_hook import FAULT
from dfl_unlearn.engine.config import (
    ExecutionConfig,
    LocalSteps,
    SimulationConfig,
    trainers,
)
from dfl_unlearn.engine.failures.plan import FaultPlan, fault_models
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.registry import required_field_names
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.topology.load_and_save import load_topology
from dfl_unlearn.topology.schedules import schedules

N, ROUNDS, OWNER = 8, 6, 1
RING = load_topology("ring", n=N)
ARCS = nx.DiGraph([*((i, (i + 1) % N) for i in range(N)), (0, 3), (5, 2)])
DATA = blobs([9, 8, 10, 8, 11, 9, 8, 12], features=4)
USUAL = SimulationConfig.plain(
    rounds=ROUNDS,
    seed=0,  # other processes draw the same private noise
    local=LocalSteps(batch_size=4, learning_rate=0.05),
    dtype="float64",
    evaluate_every=3,
    block_peers=2,
)

# Fields of entries that have no defaults.
GIVEN = {
    "constant": {"topology": load_topology("star", n=N)},
    "sequence": {"topologies": (RING, load_topology("star", n=N))},
    "listed": {"networks": ("0-1 2-3 4-5 6-7", "1-2 3-4 5-6 7-0")},
    "markov-churn": {"p_leave": 0.2, "p_return": 0.5},
    "scheduled-churn": {"events": ((2, 3, "down"), (4, 3, "up"))},
    "message-loss": {"p": 0.3},
    "delay": {"probabilities": (0.5, 0.3, 0.2)},
    "straggler": {"share": 0.3, "slowdown": 2},
    "network-split": {"start": 1, "end": 3, "peers": (0, 1, 2)},
    "duplicate": {"p": 0.3},
    "reorder": {"p": 0.3},
}


def _trainer(name, **given):
    trainer = trainers.build(name, **given)
    # Private steps draw their own batches.
    local = (
        LocalSteps(learning_rate=0.05) if hasattr(trainer, "private") else USUAL.local
    )
    return replace(USUAL, trainer=trainer, local=local)


def _variants(name):
    kind = trainers.get(name)
    hints = get_type_hints(kind)
    for field in fields(kind):
        hint = hints[field.name]
        values = get_args(hint) if get_origin(hint) is Literal else ()
        for value in (False, True) if hint is bool else values:
            if value != field.default:
                given = BESIDE.get(field.name, {}) | {field.name: value}
                yield f"{name},{field.name}={value}", _trainer(name, **given)


# What a field needs beside it to count, and to count within a few rounds.
_SMALL = {"capacity": 2, "reserve": 1}
BESIDE = {"account": _SMALL, "useful": {"account": "generalized", **_SMALL}}


def _schedule(name):
    return schedules.build(name, **GIVEN.get(name, {}))


def _fault(name):
    lies = getattr(fault_models.get(name), "lies", False)
    return fault_models.build(name, **({"peers": (4,)} if lies else GIVEN[name]))


FAULTS = {name: _fault(name) for name in fault_models}
TRAINERS = {
    name: _trainer(name)
    for name in trainers
    # The closed form trains one model only: see engine/test_least_squares.py.
    if not required_field_names(trainers.get(name)) and name != "least-squares"
}
VARIANTS = dict(variant for name in TRAINERS for variant in _variants(name)) | {
    "async-gossip,parts": _trainer("async-gossip", parts=3),
    "random-walk,walkers": _trainer("random-walk", walkers=3),
    "d-sgd,updates": replace(
        USUAL, peer_weighting="updates", local=replace(USUAL.local, steps=2)
    ),
}
SCHEDULES = {name: replace(USUAL, schedule=_schedule(name)) for name in schedules}
MIXED = {
    "push-sum,arcs": TRAINERS["push-sum"],
    "async-gossip,arcs": TRAINERS["async-gossip"],
    **{
        f"{trainer},{name}": replace(TRAINERS[trainer], schedule=_schedule(name))
        for trainer, name in (
            ("push-sum", "epidemic-local"),
            ("async-gossip", "random-matching"),
            ("robust-gossip", "epidemic-oracle"),
        )
    },
    **{
        f"robust-gossip,{name}": replace(
            TRAINERS["robust-gossip"], faults=FaultPlan(models=(fault,))
        )
        for name, fault in FAULTS.items()
        if getattr(fault, "lies", False)
    },
}
CASES = TRAINERS | VARIANTS | SCHEDULES | MIXED

# Every trainer, a directed network, a changing network and a Byzantine peer.
MAIN = {*TRAINERS, "push-sum,arcs", "epidemic-local", "robust-gossip,sign-flip"}


def main_or_slow(cases):
    """Parameters of which only the main cases run for every change."""
    return [pytest.param(c, marks=() if c in MAIN else pytest.mark.slow) for c in cases]


main_cases = pytest.mark.parametrize("case", main_or_slow(CASES))
every_case = pytest.mark.parametrize("case", CASES)


def train(case, data=DATA, model="logistic", *, config=None, **options):
    network = ARCS if case.endswith(",arcs") else RING
    return simulate(network, data, model, config or CASES[case], **options)


trained = cache(train)


def under(case, *faults, **given):
    """The case's settings with faults, by the first policy that it takes, or None."""
    first = () if case.endswith(",arcs") else ("symmetric_drop",)
    for policy in (*first, "push_sum"):
        try:
            plan = FaultPlan(models=faults, weight_policy=policy, **given)
            return replace(CASES[case], faults=plan)
        except InvalidArgumentError:
            continue
    return None


def same_state(one, other):
    slots = one.slots.keys() == other.slots.keys() and all(
        rows.equal(other.slots[name]) for name, rows in one.slots.items()
    )
    return slots and one.params.equal(other.params)


def _begin_and_die(root, cases):
    execution = ExecutionConfig(checkpoint_every=2)
    train("d-sgd", folder=root / "whole")  # imports once what every child needs
    os.environ[FAULT] = "checkpoint:4:write"
    for case in cases:
        if (child := os.fork()) == 0:
            train(case, folder=root / case / "run", execution=execution)
            os._exit(0)
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        assert code == -signal.SIGKILL, case


if __name__ == "__main__":
    _begin_and_die(Path(sys.argv[1]), sys.argv[2:])
