"""No release sets aside the finished cases of an unchanged program."""

import json
import sys
from dataclasses import field, make_dataclass
from pathlib import Path

import pytest
from scipy.sparse import csr_array

import dfl_unlearn
from dfl_unlearn.experiment.sweeps import case_input_digests
from dfl_unlearn.models.modules import pretraining_assumptions
from dfl_unlearn.unlearning.contracts import baselines
from tests.released.user_objects import MODELS, PROGRAM, objects

RECORDED = json.loads(Path(__file__).with_name("digests.json").read_text())

pytestmark = [
    pytest.mark.parametrize("release", RECORDED),
    pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="bytecode of 3.11"),
]


@pytest.fixture
def outdated(release, monkeypatch, tmp_path):
    """Return the objects of a program that a folder of the release would run again."""
    if int(release) <= 5 and "Row sparse array of dtype" not in repr(csr_array((1, 1))):
        pytest.skip("it hashed a sparse array's repr, which this SciPy words otherwise")
    stored = RECORDED[release]
    monkeypatch.setattr(case_input_digests, "_stored_digests", lambda _: {"c": stored})

    def changed(program=PROGRAM):
        if release == "3":  # it had no ProtocolSupport
            program = program.replace('hasattr(dfl, "ProtocolSupport")', "False")
        now = case_input_digests.input_digests({"c": objects(program)}, tmp_path)
        return {key for key, digest in now["c"].items() if digest != stored[key]}

    return changed


def with_a_field(kind):
    """Our class as a later release may define it."""
    added = [("added", int, field(default=7))]
    later = make_dataclass(
        kind.__name__, added, bases=(kind,), frozen=True, kw_only=True
    )
    later.__module__ = kind.__module__
    return later


def test_an_unchanged_program_keeps_its_digests(outdated):
    assert outdated() == set()


@pytest.mark.matrix(cover=(), also=["6", "7"])
def test_our_models_keep_their_digests_when_they_gain_an_attribute(
    outdated, monkeypatch
):
    monkeypatch.setattr(dfl_unlearn.FlatModel, "derived", None, raising=False)
    assert outdated(f"{MODELS}for x in OBJECTS.values(): x.derived = 3") == set()
    assert outdated(MODELS.replace("factor=2", "factor=3")) == {"own"}


@pytest.mark.matrix(cover=(), also=["6", "7"])
def test_a_new_field_counts_only_where_the_program_sets_it(outdated, monkeypatch):
    for name in ("ProtocolSupport", "LocalSteps", "ForgetRequest", "PeerData"):
        monkeypatch.setattr(dfl_unlearn, name, with_a_field(getattr(dfl_unlearn, name)))
    ascent = with_a_field(baselines.get("projected-ascent"))
    monkeypatch.setitem(baselines._entries, "projected-ascent", ascent)
    assert outdated(f"{PROGRAM}OBJECTS['model'].later = None") == set()
    stated = PROGRAM.replace("LocalSteps(", "LocalSteps(added=8, ")
    assert outdated(f"{stated}OBJECTS['model'].later = 8") == {"protocol", "model"}


def test_our_prose_does_not_count(outdated, monkeypatch):
    monkeypatch.setitem(pretraining_assumptions._NOTES, None, ("unknown", "reworded"))
    assert objects()["model"].condition.note == "reworded"
    assert outdated() == set()


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("old", "new", "keys"),
    [
        ("0.25", "0.35", {"protocol"}),
        ("float = 0.5", "float = 0.6", {"protocol"}),
        ("0.75", "0.85", {"subclass"}),
        ("factory=tuple", "factory=list", {"subclass"}),
        ("[0, 2]", "[0, 3]", {"metric"}),
        ("/ 32", "/ 16", {"module", "model"}),
        ("0.125", "0.0", {"model"}),
        ("range(60)", "range(1, 61)", {"table"}),
    ],
)
def test_a_changed_program_is_noticed(outdated, old, new, keys):
    assert outdated(PROGRAM.replace(old, new)) == keys
