"""Every printed cell is in the frame, and every export has the printed columns."""

import html
import re
from decimal import Decimal

import pandas as pd
import pytest
from exported_tables import markdown_rows
from reporting.shown_results import AXES, REQUESTS, comparison, study

import dfl_unlearn as dfl
from dfl_unlearn._core.markup import escape_latex

pytestmark = pytest.mark.long

METRICS = {
    "forgotten-class accuracy (%)": "test-accuracy-gone",
    **{f"{x} accuracy (%)": f"{x}-accuracy" for x in ("forget", "test", "retain")},
    "MIA AUC": "mia-loss-auc",
    "MIA AUC (ref.)": "mia-reference-auc",
    "gap to retraining (%)": "gap",
    "left (points)": "signal-left",
    "accuracy (points)": "accuracy-change",
}
COLUMNS = {
    **METRICS,
    **{"gradients": "cost-gradient-evaluations", "bytes": "cost-payload-bytes"},
    **{"peers": "cost-computing-peers", "time": "cost-simulated-seconds"},
}
NUMBER = re.compile(r"([-+]?[\d,]+(?:\.\d+)?(?:e[-+]\d+)?) ?([kM]?)")


def assert_rounds_to(value, text, *, is_percent):
    """Check that a printed number is a value, to half of its last digit."""
    digits, prefix = NUMBER.match(text).groups()
    number = Decimal(digits.replace(",", ""))
    unit = {"": 1, "k": 1e3, "M": 1e6}[prefix] / (100 if is_percent else 1)
    last_digit = 10.0 ** number.as_tuple().exponent * unit
    assert value == pytest.approx(float(number) * unit, abs=0.501 * last_digit), text


def assert_row(head, cells, record, columns):
    assert cells[0] == record["name"]
    for title, cell in zip(head[1:], cells[1:], strict=True):
        if title == "guarantee":
            words, _, epsilon = cell.partition(", ε = ")
            assert words == record["guarantee"]
            if epsilon:
                assert float(epsilon) == pytest.approx(record["epsilon"], rel=1e-5)
        elif title == "matches retraining":
            assert cell == record["matches-retraining"]
        elif not cell:
            assert pd.isna(record[columns[title]])
        else:
            name, is_percent = columns[title], title.endswith(("(%)", "(points)"))
            mean, _, spread = cell.partition(" ± ")
            assert_rounds_to(record[name], mean, is_percent=is_percent)
            if spread:
                suffix = "-interval" if title.endswith("(points)") else "-std"
                assert_rounds_to(record[name + suffix], spread, is_percent=is_percent)


def printed_rows(result):
    """Return the titles and rows, after checking that the exports have them too."""
    table = result._text_table(printed=True)
    rows = [list(row) for _, own in table.sections for row in own]
    printed = " ".join(str(result).replace("*", "").split())
    assert all(cell in printed for row in rows for cell in row)
    head = list(table.head)
    titles, *exported = markdown_rows(re.sub(r"[*\\]", "", result.to_markdown()))
    exported = [row for row in exported if row != titles]
    latex = re.sub(
        r"\\text(bf|superscript\{\S+\})|\\tiny|\\mdseries", "", result.to_latex()
    )
    for row, own, record in zip(
        rows, exported, result.to_frame().to_dict("records"), strict=True
    ):
        if len(row) < len(head):  # it has a reason in place of its values
            assert [cell for cell in own if cell] == row
            continue
        cells = (escape_latex(cell.replace(" ± ", "±")) for cell in own[:-1])
        assert " & ".join(cells) + r" \\" in re.sub("[{}]", "", latex)
        assert re.sub(r", δ = [\d.e-]+", "", own[-1]) == row[-1]
        for k, title in enumerate(head[:-1]):
            name = COLUMNS.get(title, "")
            if name.startswith("cost-") and own[k]:  # its unit is in the title
                prefix = titles[k].removeprefix(title).strip(" ()Bs")
                assert own[k].startswith("≥") == row[k].startswith("≥")
                numbers = own[k].removeprefix("≥ ").split(" ± ")
                for suffix, text in zip(("", "-std"), numbers, strict=False):
                    assert_rounds_to(
                        record[name + suffix], text + prefix, is_percent=False
                    )
            else:
                assert (titles[k].startswith(title), own[k]) == (True, row[k])
    return head, rows


def report_rows(path):
    """Return the printed cells of a report's first table, which has further ones."""
    table = path.read_text().partition("</table>")[0].rpartition("<table>")[2]
    rows = re.findall(r"<tr>(.*?)</tr>", table, re.DOTALL)
    cells = (re.findall(r"<t[dh][^>]*>(.*?)</t[dh]>", row) for row in rows)
    head, *rows = [[html.unescape(re.sub("<.*?>", "", x)) for x in r] for r in cells]
    printed = slice(head.index("model"), head.index("guarantee") + 1)
    return [["", *head[printed][1:]], *(row[printed] for row in rows)]


@pytest.mark.parametrize("kind", REQUESTS)
def test_all_outputs_of_a_comparison_have_the_printed_cells(kind, tmp_path):
    result = comparison(kind)
    head, rows = printed_rows(result)
    frame = result.to_frame()
    assert frame.index[-1] == "at-peer.salun.mean_delta"
    for cells, record in zip(rows, frame.to_dict("records"), strict=True):
        assert_row(head, cells, record, COLUMNS)
    assert report_rows(result.write_report(tmp_path / "report.html")) == [head, *rows]


@pytest.mark.matrix(cover=(), also=["class-2"])
@pytest.mark.parametrize("axes", AXES)
@pytest.mark.parametrize("kind", REQUESTS)
def test_all_outputs_of_a_study_have_the_printed_cells(kind, axes, tmp_path):
    result = study(kind, axes, tmp_path / "study")
    head, rows = printed_rows(result)
    stored = pd.read_csv(result.to_csv(tmp_path / "table.csv"))
    texts = {"guarantee": "", "matches-retraining": ""}
    for frame in (result.to_frame(), stored.fillna(texts)):
        for cells, record in zip(rows, frame.to_dict("records"), strict=True):
            assert_row(head, cells, record, COLUMNS)
    reported = report_rows(dfl.write_report(result.view, tmp_path / "report.html"))
    assert reported == [head, *rows]
    plotted = set(dfl.plot(result, "comparison", size=12).frame()["metric"])
    assert any(name.startswith("mia-") for name in plotted)
    assert plotted <= {COLUMNS.get(title) for title in head}


def test_a_sweep_prints_a_named_attack_without_a_reference(tmp_path):
    base = {
        "topology": {"use": "path", "n": 3},
        "training": {"converge": False, "rounds": 2},
        "forget": [{"kind": "peer", "peer": 1}],
        "unlearning": [{"use": "fine-tune"}],
        "evaluation": {"metrics": ["mia-loss-auc"], "reference": False},
    }
    dfl.run_sweep(dfl.Sweep(base=base, axes={}), tmp_path / "sweep", jobs=1)
    view = dfl.SweepView.open(tmp_path / "sweep")
    (value,) = view.frame.query("peer.isna() and world == 'after'")["value"]
    assert f"{value:.3f}" in str(view)
    assert "no retrained model was measured" in str(view)
