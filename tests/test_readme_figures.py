"""The figures in the README are those of their tables, rounded."""

import re
from itertools import permutations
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


def figures_beside(marker, units):
    """Figures with a unit in the prose of the README's section that has the marker."""
    (section,) = [s for s in README.read_text().split("\n## ") if marker in s]
    prose = re.sub(r"(?m)^```(?s:.*?)^```|^\|.*", "", section)
    pattern = rf"(below )?(\d[\d,]*(?:\.\d+)?) ({units})"
    return re.findall(pattern, " ".join(prose.split()))


def method_of(row):
    """The committed table's name for a row of the headline table."""
    return CLASSIFIERS[row["classifier"]] + re.search(r"[\w-]+", row["protocol"])[0]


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
        method, protocol = method_of(row), row.pop("protocol")
        del row["classifier"]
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


def test_figures_beside_the_headline_table_come_from_the_committed_table(means):
    rows = table_rows(README, "classifier")
    shown = means[means.index.isin({method_of(row) for row in rows}, level="method")]
    sent = shown.loc["peer"].megabytes.dropna()
    values = {
        "%": [*shown.loc["peer"].accuracy, *shown.drop("peer").left],
        "MB": [
            *sent,
            *shown.loc["peer"].preparation_megabytes,
            *(more - less for more, less in permutations(sent, 2)),
        ],
    }
    for _, figure, unit in figures_beside("| classifier |", "%|MB"):
        assert any(rounds_to(value, figure) for value in values[unit]), (figure, unit)
    for epsilon in re.findall(r"ε = (\d+(?:\.\d+)?)", README.read_text()):
        assert float(epsilon) in set(shown.epsilon)


def test_the_exact_headline_result_is_bitwise_retraining():
    table = pd.read_csv(TABLE)
    assert set(table[table.method == "ridge one-shot-newton"].bitwise) == {True}


@pytest.mark.slow
def test_the_example_prints_the_figures_beside_it(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (code,) = blocks(README, "python").values()
    exec(code, {})
    # The first number of each row is the attack success rate.
    rates = re.findall(r"(?m)^  \S+(?: \S+)*  +(\d+\.\d) ", capsys.readouterr().out)
    figures = figures_beside("```python", "%")
    assert figures
    for below, figure, _ in figures:
        assert any(
            rate < float(figure) if below else rounds_to(rate, figure)
            for rate in map(float, rates)
        ), figure
