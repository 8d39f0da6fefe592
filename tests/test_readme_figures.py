"""The figures in the README are those of their tables, rounded."""

import re
from pathlib import Path

import pandas as pd
import pytest

from tests.test_docs import blocks, table_rows

ROOT = Path(__file__).parents[1]
README = ROOT / "README.md"
TABLE = ROOT / "experiments" / "expected" / "certified_images.csv"
CLASSIFIERS = {"least squares": "ridge ", "softmax": ""}


@pytest.fixture(scope="module")
def means():
    """Means over topologies and seeds, by request and method."""
    return pd.read_csv(TABLE).groupby(["request", "method"]).mean(numeric_only=True)


def quoted(pattern):
    found = re.search(pattern, " ".join(README.read_text().split()))
    assert found, f"README.md no longer says {pattern!r}; adapt this test"
    return found.groups()


def rounds_to(value, figure):
    """Whether the value is within half a unit of the figure's last digit."""
    half = 0.5 * 10 ** -len(figure.partition(".")[2])
    return abs(value - float(figure.replace(",", ""))) <= half + 1e-9


@pytest.mark.parametrize(
    "page", [README, ROOT / "docs" / "features.md"], ids=lambda path: path.name
)
def test_the_headline_table_is_the_committed_table(page, means):
    rows = table_rows(page, "classifier")
    assert rows
    for row in rows:
        classifier, protocol = row.pop("classifier"), row.pop("protocol")
        method = CLASSIFIERS[classifier] + re.search(r"[\w-]+", protocol)[0]
        peer = means.loc["peer", method]
        measured = {
            "test accuracy": peer.accuracy,
            "accuracy on the forgotten class": means.loc["class", method].left,
            "attack success rate": means.loc["backdoor", method].left,
            "gradients": peer.gradients,
            "MB sent": peer.megabytes,
            "peers that compute": peer.peers,
        }
        if "precomputation" in protocol:
            measured = {
                "gradients": peer.preparation_gradients,
                "MB sent": peer.preparation_megabytes,
                "peers that compute": means.loc["peer", "ridge fast-retrain"].peers,
            }
        for column, cell in row.items():
            if figure := cell.removesuffix(" %"):
                assert rounds_to(measured[column], figure), (method, column)


def test_the_text_on_the_headline_table_agrees_with_it(means):
    before, after = quoted(r"backdoor from ([\d.]+) % to ([\d.]+) %")
    left = means.loc["backdoor"].left
    assert rounds_to(left["ridge before"], before)
    assert rounds_to(left["ridge one-shot-newton"], after)
    peer = means.loc["peer"]
    sent, saved = quoted(r"(\d+) MB once. Each request then saves (\d+) MB")
    prepared = peer.preparation_megabytes["ridge one-shot-newton"]
    assert rounds_to(prepared, sent)
    each = peer.megabytes
    saving = each["ridge fast-retrain"] - each["ridge one-shot-newton"]
    assert rounds_to(saving, saved)
    quoted("breaks even after about two requests")
    assert round(prepared / saving, 1) == 2
    (epsilon,) = quoted(r"ε = (\d+(?:\.\d+)?)")
    assert float(epsilon) == peer.epsilon["newton-fisher"]
    quoted("bitwise identical")
    table = pd.read_csv(TABLE)
    assert set(table[table.method == "ridge one-shot-newton"].bitwise) == {True}


@pytest.mark.slow
def test_the_example_prints_the_figures_that_follow_it(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (code,) = blocks(README, "python").values()
    exec(code, {})
    printed = capsys.readouterr().out

    def attack_success(row):
        return float(re.search(rf"^ +{row} +([\d.]+) %", printed, re.MULTILINE)[1])

    before, bound, tuned = quoted(
        r"success rate is (\d+) %.*? below (\d+) %.*? fine-tuning[^.]* (\d+) %"
    )
    assert rounds_to(attack_success(r"\(before\)"), before)
    assert rounds_to(attack_success("fine-tune"), tuned)
    for protocol in ("newton-fisher", "rr-du", "retrain"):
        assert attack_success(protocol) < float(bound)
