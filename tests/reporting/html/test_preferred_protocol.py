import math
import re

import pytest
from results.handmade import certificate
from results.made_sweep import claimed, make_sweep, row
from results.sweep_samples import NEWTON, TUNE, WALK

import dfl_unlearn as dfl
from dfl_unlearn.reporting.report import report_page

# Each protocol's test accuracy, attack success rate and gradients.
USUAL = {
    "newton-fisher": (0.895, 0.01, 200),
    "rr-du": (0.9, 0.0, 300),
    "fine-tune": (0.9, 0.0, 10),  # the cheapest, but without a guarantee
    "retrain": (0.9, 0.0, 1000),
}


def preferred(tmp_path, *changes, status="certified", seeds=(0,)):
    """Return the advice of a study with one setting for each of the changes."""

    def rows(point, seed):
        found = []
        for name, values in (USUAL | changes[point["training.rounds"] - 1]).items():
            metrics = "test-accuracy", "attack-success", "cost-gradient-evaluations"
            for metric, value in zip(metrics, values, strict=True):
                found.append(row(metric, value, protocol=name))
        return found

    attempts = [
        (NEWTON, claimed(1.0, status)),
        (WALK, claimed(1.0)),
        (TUNE, None),
        ({"use": "retrain"}, certificate("exact")),
    ]
    axes = {"training.rounds": list(range(1, len(changes) + 1))}
    root = make_sweep(
        tmp_path / "made", axes, rows, seeds, attempts=lambda *_: attempts
    )
    page = report_page(root)
    assert 'class="lead">The attack success rate after unlearning ranges' in page
    basis = "one seed" if len(seeds) == 1 else f"{len(seeds)} seeds"
    assert ("<b>Prefer" in page) == (f"This rests on {basis}" in page)
    return re.findall(r"<b>Prefer (\S+)", page)


@pytest.mark.parametrize(
    ("newton", "expected"),
    [
        ((0.895, 0.01, 200), "newton-fisher"),
        ((0.885, 0.01, 200), "rr-du"),
        ((0.895, 0.03, 200), "rr-du"),
        ((0.895, 0.01, 400), "rr-du"),
    ],
)
def test_the_cheapest_protocol_that_can_replace_retraining_is_preferred(
    tmp_path, newton, expected
):
    assert preferred(tmp_path, {"newton-fisher": newton}) == [expected]


def test_the_advice_counts_its_seeds(tmp_path):
    assert preferred(tmp_path, {}, seeds=(0, 3, 4)) == ["newton-fisher"]


def test_a_heuristic_result_is_never_preferred(tmp_path):
    assert preferred(tmp_path, {}, status="heuristic") == ["rr-du"]


def test_nothing_is_advised_if_retraining_is_the_cheapest(tmp_path):
    assert not preferred(tmp_path, {"retrain": (0.9, 0.0, 100)})


def test_nothing_is_advised_if_the_settings_disagree(tmp_path):
    assert not preferred(tmp_path, {}, {"rr-du": (0.9, 0.0, 100)})


def test_a_protocol_that_ends_privacy_is_not_preferred(tmp_path):
    data = dfl.PeerData.load("digits", peers=4)
    trainer = dfl.DpGossip(epsilon=3)
    run = dfl.simulate("ring", data, "logistic", trainer=trainer, seed=0)
    request = dfl.ForgetRequest.whole_peer(3)
    result = dfl.compare(run, request, ["retrain", "rr-du"])
    assert result["rr-du"].privacy.epsilon == math.inf
    page = result.write_report(tmp_path / "report.html").read_text()
    assert "<b>Prefer" not in page
