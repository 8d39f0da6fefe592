"""The races of ``benchmarks/peers.py``: all sides do the same; their table."""

import os
import subprocess
import sys
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest

BENCHMARKS = Path(__file__).parents[1] / "benchmarks"

# With one batch for each peer no shuffling matters. Flower's server is a full graph.
SAME = """
import sys
from dataclasses import replace
import peers, torch
from dfl_unlearn import load_topology
from others import job, own_side

same = job.Job.of("mlp", 8, rounds=3, rows=32)
if sys.argv[1] == "flower":
    same = replace(same, topology=load_topology("complete", n=8))
_, ours, kernel = own_side.race(same, planned=5, kernel="stacked")
side, options = peers.side_of(sys.argv[1], peers.RACES["mlp"], peers.arguments([]))
ends, theirs = side.race(same, **options)
assert (len(ends), kernel) == (3, "stacked")
assert (ours - same.first).abs().max() > 1e-3
torch.testing.assert_close(theirs, ours, rtol=0, atol=1e-6)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("who", "package"),
    [
        pytest.param("loop", "torch", marks=pytest.mark.long),
        pytest.param("gossipy", "gossipy", marks=pytest.mark.slow),
        pytest.param("decentralizepy", "decentralizepy", marks=pytest.mark.slow),
        pytest.param("flower", "flwr", marks=[pytest.mark.slow, pytest.mark.ray]),
    ],
)
def test_every_peer_of_the_other_side_ends_where_ours_does(who, package):
    if find_spec(package) is None:
        pytest.skip(f"{package} is not installed")
    subprocess.run(
        [sys.executable, "-c", SAME, who],
        cwd=BENCHMARKS,
        env=os.environ | {"OMP_NUM_THREADS": "1"},
        check=True,
        timeout=300,
    )


@pytest.fixture
def peers(monkeypatch, tmp_path):
    """The script with a page of its own; ``turns`` says what its sides do."""
    monkeypatch.syspath_prepend(BENCHMARKS)
    monkeypatch.chdir(tmp_path)
    import peers

    assert peers.HEAD in peers.PAGE.read_text("utf-8")
    peers.PAGE = tmp_path / "page"
    peers.PAGE.write_text(
        f"{peers.HEAD}| mlp | gossipy | old |\n| mlp | loop | old |\n\nend"
    )
    ours = peers.Turn(
        seconds=0.1, first_s=1, accuracy=0.9, moved=np.ones(3), kernel="k"
    )
    peers.turns = {"ours": ours, "loop": replace(ours, seconds=0.5)}

    def take_turn(who, race, args):
        if who not in peers.turns:
            raise ModuleNotFoundError(f"No module named {who!r}")
        return peers.turns[who]

    peers.in_new_process = take_turn
    yield peers
    del sys.modules["peers"], sys.modules["tables"]


def test_a_missing_program_is_skipped_and_keeps_its_row(peers, capsys):
    peers.main(["mlp", "--write"])
    assert "skipped: No module named 'gossipy'; see https:" in capsys.readouterr().out
    assert peers.PAGE.read_text() == (
        f"{peers.HEAD}| mlp | gossipy | old |\n"
        "| mlp | loop | 100 | 1 | k | 500 | 100.0 | 0.900 | 0.900 | 5 |  |  |\n\nend"
    )


@pytest.mark.parametrize(
    "other",
    [{"accuracy": 0.7}, {"moved": np.full(3, 0.7)}, {"moved": np.full(3, np.nan)}],
)
def test_a_side_that_learned_something_else_gets_no_ratio(peers, capsys, other):
    peers.turns["loop"] = replace(peers.turns["loop"], **other)
    before = peers.PAGE.read_text()
    with pytest.raises(SystemExit, match="did not learn the same"):
        peers.main(["mlp", "--write"])
    assert "not the same work" in capsys.readouterr().out
    assert peers.PAGE.read_text() == before


@pytest.mark.parametrize("folder", ["benchmarks", "examples", "experiments"])
def test_no_script_hides_a_library_from_the_scripts_beside_it(folder):
    names = {path.stem for path in (BENCHMARKS.parent / folder).glob("*.py")}
    assert names
    # Ray imports requests, among others, and does not start if it gets a script.
    assert not names & {*sys.stdlib_module_names, "requests", "yaml", "ray", "flwr"}
