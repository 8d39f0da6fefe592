"""``benchmarks/whole_job.py``: all sides do the same work; its tables and phases."""

import sys
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch

from dfl_unlearn import PeerData, simulate

BENCHMARKS = Path(__file__).parents[1] / "benchmarks"
PACKAGE = BENCHMARKS.parent / "dfl_unlearn"


def random_images(name, *, peers):
    """Stand in for MNIST, with one batch per peer, so that no shuffling matters."""
    draws = torch.Generator().manual_seed(0)
    patterns = torch.randint(60, (10, 28, 28), generator=draws)
    labels = torch.arange(peers * 20 + 300) % 10
    noise = torch.randint(196, (len(labels), 28, 28), generator=draws)
    inputs, sizes = (patterns[labels] + noise).byte(), [20] * peers + [300]
    *own, test = zip(inputs.split(sizes), labels.split(sizes), strict=True)
    return PeerData.from_tensors(own, test)


@pytest.fixture
def script(monkeypatch, tmp_path):
    """The script with small jobs, its own page, and all sides in this process."""
    monkeypatch.syspath_prepend(BENCHMARKS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(PeerData, "load", random_images)
    import whole_job as script

    script.PAGE = tmp_path / "page"
    script.PAGE.write_text(f"{script.HEAD}\ntext\n\n{script.PHASES_HEAD}\nend")
    script.PEERS = {"logistic": 6, "mlp": 6}
    script.simulate = lambda *given, rounds: simulate(*given, rounds=rounds or 2)
    script.call_in_new_process = lambda function, *args: function(*args)
    yield script
    for name, module in list(sys.modules.items()):
        if Path(vars(module).get("__file__") or "").is_relative_to(BENCHMARKS):
            del sys.modules[name]


@pytest.mark.long
@pytest.mark.parametrize("model", ["logistic", "mlp"])
@pytest.mark.filterwarnings("ignore:.*invalid escape sequence")  # in gossipy
@pytest.mark.parametrize("who", ["loop", "gossipy"])
def test_the_other_side_has_our_curve_and_final_scores(script, who, model):
    if who == "gossipy" and find_spec("gossipy") is None:
        pytest.skip("gossipy is not installed")
    job = script.Job(model, 6, rounds=3)
    ours, work = script.run_ours(job)
    theirs = script.run_theirs(who, job, work)
    assert ours.scores["before forget"] > ours.scores["retrain forget"]
    assert theirs.scores == pytest.approx(ours.scores, abs=2e-3)
    assert theirs.curve == pytest.approx(ours.curve, abs=2e-3)
    assert sum(ours.phases.values()) == pytest.approx(1)


@pytest.mark.long
def test_a_stored_result_gets_a_ratio_only_if_its_scores_agree(script, capsys):
    given = ["--models", "logistic", "--against", "loop", "--repeats", "1", "--write"]
    script.main(given)
    page = script.PAGE.read_text()
    assert page.startswith(f"{script.HEAD}| logistic | loop | 6 | ")
    assert f"{script.PHASES_HEAD}| logistic | " in page

    ours, work = script.run_ours(script.Job("logistic", 6))
    scores = ours.scores | {"retrain forget": ours.scores["retrain forget"] - 0.03}
    place = script.results_file("loop", script.Job("logistic", 6), work)
    script.store(place, [replace(ours, scores=scores)])
    with pytest.raises(SystemExit, match="final scores differ by more than"):
        script.main([*given, "--reuse"])
    assert "| final scores differ |" in capsys.readouterr().out
    assert script.PAGE.read_text().split("text")[0] == page.split("text")[0]

    other = replace(work, curve_rounds=work.curve_rounds[1:])
    assert script.results_file("loop", script.Job("logistic", 6), other) != place


def test_the_phases_name_existing_code(script):
    import phases

    for rule in phases.RULES:
        path, _, function = rule.partition(":")
        assert (PACKAGE / path).exists(), rule
        assert not function or f"def {function}" in (PACKAGE / path).read_text("utf-8")
    kernel, scoring = "engine/kernels/compiled.py:f", "engine/scoring/x.py:g"
    assert phases.phase_of((kernel,)) == phases.KERNELS
    assert phases.phase_of((kernel, scoring)) == phases.CURVE
