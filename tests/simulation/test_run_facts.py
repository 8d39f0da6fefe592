"""A run's facts are typed, stored without loss, and read in one place."""

import ast
import json
from dataclasses import fields, replace
from pathlib import Path

import pytest

import dfl_unlearn as dfl
from dfl_unlearn.errors import DflUnlearnError, MissingRecordError
from dfl_unlearn.simulation import trained_run
from dfl_unlearn.simulation.run_facts import RunFacts
from dfl_unlearn.unlearning.contracts import unlearners
from dfl_unlearn.unlearning.support import support_of

ROOT = Path(dfl.__file__).parent
NOT_OF_A_RUN = {"outcome", "first", "start", "aims", "process", "p", "network", "_log"}
"""Names whose ``info`` is that of a method's result, a process, Flower or a logger."""
READERS = {"simulation/folder/stored_facts.py"}


def reads_of_info(code):
    """Yield the lines that read a run's ``info``, or a manifest's entry ``info``."""
    tree = ast.parse(code)
    called = {id(x.func) for x in ast.walk(tree) if isinstance(x, ast.Call)}
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(attr="info", value=owner) if id(node) not in called:
                if ast.unparse(owner).rpartition(".")[2] not in NOT_OF_A_RUN:
                    yield node.lineno
            case ast.Subscript(value=owner, slice=ast.Constant("info")):
                if "manifest" in ast.unparse(owner):
                    yield node.lineno


def test_the_package_reads_no_fact_by_key():
    files = [x for x in ROOT.rglob("*.py") if ROOT / "migrations" not in x.parents]
    assert len(files) > 500
    found = [
        f"{name}:{line}"
        for file in files
        if (name := file.relative_to(ROOT).as_posix()) not in READERS
        and "info" in (code := file.read_text("utf-8"))
        for line in reads_of_info(code)
    ]
    assert found == []


@pytest.mark.parametrize(
    ("code", "count"),
    [
        ('run.info["seconds"], self.run.info.get("faults"), "x" in trained.info', 3),
        ('self.manifest["info"]["arithmetic"]', 1),
        ('outcome.info["hops"], _log.info("text"), run.facts.seconds', 0),
    ],
)
def test_a_read_by_key_is_found(code, count):
    assert len(list(reads_of_info(code))) == count


def test_replaced_takes_every_field_of_a_run():
    keywords = trained_run._Fields.__optional_keys__
    assert keywords == {each.name for each in fields(dfl.TrainedRun)}


@pytest.fixture(scope="module")
def data():
    sizes = {"partition": "by-size", "sizes": [40, 25, 60, 35]}
    return dfl.PeerData.load("breast-cancer-unit", peers=list("dbca"), **sizes)


def test_facts_are_stored_without_loss(data):
    run = dfl.simulate("ring", data, "mlp", rounds=2, faults=dfl.MessageLoss(p=0.5))
    run = dfl.unlearn(run, dfl.ForgetRequest.samples("b", [0]), "retrain").as_run()
    assert RunFacts.from_json(json.loads(json.dumps(run.info))) == run.facts
    assert run.info["arithmetic"]["kernel"] == run.facts.arithmetic.kernel is not None
    assert [event["kind"] for event in run.info["events"]] == ["training", "request"]
    assert RunFacts().to_json() == {}


def test_an_erasure_keeps_no_fact_that_depends_on_the_samples():
    facts = RunFacts(requests=2, trained="ab", sample_gradients=7, seconds=1.0)
    assert facts.erased(has_secret=True) == RunFacts(requests=2)
    assert facts.erased(has_secret=False) == RunFacts(requests=2, trained="ab")


SETTINGS = {
    "convex": {"model": "logistic"},
    "network": {"model": "mlp"},
    "private": {
        "model": "logistic",
        "trainer": dfl.DpGossip(clip_norm=3.0, noise_multiplier=2.0, rate=1.0),
    },
}
OPTIONS = {"at-peer": {"method": "scrub"}, "langevin": {"epsilon": 8.0}}


@pytest.fixture(scope="module")
def before_and_after_erasure(data, tmp_path_factory):
    """For each setting, a run after a committed request, and that run once erased."""
    pairs = {}
    for name, settings in SETTINGS.items():
        folder = tmp_path_factory.mktemp(name) / "run"
        run = dfl.simulate("path", data, rounds=8, seed=0, folder=folder, **settings)
        first = dfl.ForgetRequest.samples("c", [0, 1, 2])
        dfl.commit_outcome(dfl.unlearn(run, first, "retrain", folder=folder))
        kept = dfl.load_run(folder)
        kept = replace(kept, folder=None, ledger=kept.ledger.fork())
        dfl.load_run(folder).erase()
        pairs[name] = kept, dfl.load_run(folder)
    return pairs


def served(run, request, protocol):
    """Return the costs of a request without its wall time, or the error's class."""
    try:
        return replace(dfl.unlearn(run, request, protocol).cost, wall_seconds=0.0)
    except DflUnlearnError as error:
        return type(error)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("name", list(unlearners))
def test_an_erasure_does_not_change_the_next_cost(name, before_and_after_erasure):
    protocol = unlearners.build(name, **OPTIONS.get(name, {}))
    support = support_of(protocol)
    request = dfl.ForgetRequest.whole_peer("d")
    if "peer" not in (support.kinds or {"peer"}):
        request = dfl.ForgetRequest.samples("d", range(5))
    settings = ["private"] if support.needs_private else ["convex", "network"]
    costs = [
        [served(run, request, protocol) for run in before_and_after_erasure[setting]]
        for setting in settings
    ]
    assert [erased for _, erased in costs] == [kept for kept, _ in costs]
    # A commit has already removed the record that the others read.
    is_served = any(isinstance(kept, dfl.Cost) for kept, _ in costs)
    assert is_served or (support.needs and MissingRecordError in costs[0])
