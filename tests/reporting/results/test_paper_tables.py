"""Exports with settings side by side, and paired differences."""

import re
import shutil
import subprocess
from dataclasses import replace

import numpy as np
import pytest
from exported_tables import markdown_rows
from networks import blobs
from reporting.shown_results import GRAPH, REQUESTS, comparison, data, trained
from scipy import stats

import dfl_unlearn as dfl
from dfl_unlearn.accounting.guarantee_statement import STATUSES, GuaranteeStatement
from dfl_unlearn.errors import InvalidArgumentError, InvalidTypeError
from dfl_unlearn.experiment.protocol_arguments import USUAL
from dfl_unlearn.reporting.results.cell import Cell
from dfl_unlearn.reporting.results.comparison_rows import COLUMNS, Row
from dfl_unlearn.reporting.results.paper_table import PaperTable
from dfl_unlearn.reporting.results.rows_as_text import Export, text_table

pytestmark = pytest.mark.long

METRICS = ["forget-accuracy", "test-accuracy", "bytes"]
PROTOCOLS = {
    "Retrain": "retrain",
    "newton-fisher": "newton-fisher",
    **{f"fine-tune {k}": dfl.FineTune(rounds=k) for k in (1, 2, 3)},
    "fed-eraser": "fed-eraser",  # refuses samples
}


def sweep(topology, sets, **more):
    request = dfl.ForgetRequest.samples(2, fraction=0.4)
    usual = {"request": request, "protocols": PROTOCOLS, "rounds": 4, "peers": 4}
    return dfl.benchmark(topology, sets, progress=False, **usual | more)


@pytest.fixture(scope="module")
def wide():
    few = {"use": "digits", "partition": "dirichlet"}
    sets = {"digits": few, "breast-cancer": "breast-cancer"}
    return sweep(["star", "complete"], sets, seeds=[3, 1, 7])


def numbers(cell):
    return [float(x) for x in re.findall(r"[\d.]+", cell.replace(",", ""))]


def test_each_setting_has_its_own_columns_and_each_protocol_one_row(wide):
    text = wide.to_markdown(columns=["data", "topology"], metrics=METRICS)
    head, *rows = markdown_rows(text)
    assert [row[0] for row in rows] == ["(before)", *PROTOCOLS]
    assert [title.partition(":")[0] for title in head[1:-1:3]] == [
        *("digits, star", "digits, complete"),
        *("breast-cancer, star", "breast-cancer, complete"),
    ]
    frame = wide.to_frame().set_index(["data", "topology", "name"])
    for row in rows[1:-1]:
        for k in range(1, 13, 3):
            own = frame.loc[*head[k].partition(":")[0].split(", "), row[0]]
            assert head[k + 2].endswith(": bytes (kB)")
            shown = 100 * own[["test-accuracy", "test-accuracy-std"]].to_numpy(float)
            assert numbers(row[k + 1]) == pytest.approx(shown, abs=0.051)
            sent = own["cost-payload-bytes"] / 1000
            assert numbers(row[k + 2])[0] == pytest.approx(sent, rel=0.005)
    assert rows[-1].count("not applicable") == 4


def test_a_setting_that_is_no_column_keeps_its_sections(wide):
    names = {"digits": "Digits", "star": "Star", "bytes": "Sent", "before": "Original"}
    text = wide.to_markdown(columns="topology", metrics=["bytes"], names=names)
    assert re.findall(r"^\*\*([\w-]+): ", text, re.MULTILINE) == [
        "Digits",
        "breast-cancer",
    ]
    head, first, *_ = markdown_rows(text)
    assert head[1:3] == ["Star: Sent (kB)", "complete: Sent (kB)"]
    assert first[0] == "Original"


def test_the_size_of_a_graph_can_be_a_column_apart_from_its_kind():
    result = sweep(["star", "path"], "digits", peers=[3, 5], protocols=["retrain"])
    text = result.to_markdown(columns=["peers"], metrics=["peers"])
    assert re.findall(r"^\*\*(\w+): ", text, re.MULTILINE) == ["star", "path"]
    rows = markdown_rows(text)
    assert rows[0][1:3] == ["peers=3: peers", "peers=5: peers"]
    assert rows[2] == ["retrain", "3", "5", "exact"]


@pytest.mark.skipif(shutil.which("pdflatex") is None, reason="needs pdflatex")
def test_tables_fit_a_two_column_article(wide, tmp_path):
    def overflows(table, kind, packages="booktabs"):
        (tmp_path / "paper.tex").write_text(
            rf"\documentclass[twocolumn]{{article}}\usepackage{{{packages}}}"
            rf"\begin{{document}}Text\begin{{{kind}}}\centering" + f"\n{table}"
            rf"\end{{{kind}}}\end{{document}}"
        )
        command = ["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "paper"]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout
        return "Overfull" in done.stdout

    options = {"columns": ["data", "topology"], "metrics": METRICS}
    cited = wide.to_latex(**options, names={"Retrain": r"R~\cite{a}"}, escape=False)
    assert not overflows(cited, "table*")
    assert overflows(cited, "table")
    assert not overflows(cited, "table", "booktabs,graphicx")
    assert not overflows(
        sweep("star", "digits", seeds=[0, 1]).to_latex(**options), "table"
    )


def test_a_cost_has_one_unit_whatever_its_values():
    metric = "cost-payload-bytes"
    values = {"a": (1.76e6, 409e3), "b": (812.0, 0.0), "c": (3.2e9, 1e7)}
    rows = [
        Row(
            method=name,
            world="after",
            cells={metric: Cell(mean=mean, std=std, count=2, total=2)},
            runs=2,
        )
        for name, (mean, std) in values.items()
    ]
    table = text_table([("setting", rows)], [COLUMNS[metric]], [], export=Export())
    cells = [row[1] for row in markdown_rows(PaperTable(table).to_markdown())]
    assert cells == ["bytes (MB)", "1.76 ± 0.41", "0.00081", "3,200 ± 10"]


def test_only_a_guarantee_that_holds_has_the_mark_of_one():
    for status in STATUSES[1:]:
        claim = GuaranteeStatement.of_status(status)
        assert (claim.mark.strip("()") in "CE") == claim.holds
        assert claim.refuted().mark == "H"
    assert GuaranteeStatement.of_status("certified", "view").mark == "(C)"
    assert GuaranteeStatement.of_status("certified").at_epsilon(99).mark == "H"


def test_no_name_takes_the_mark_from_a_heuristic():
    result = comparison("samples")
    names = {"fine-tune": r"newton-fisher\textsuperscript{C}"}
    escaped, raw = (result.to_latex(names=names, escape=x) for x in (True, False))
    assert r"textsuperscript\{C\}\textsuperscript{N} & " in escaped
    assert r"{newton-fisher\textsuperscript{C}}\textsuperscript{N} & " in raw
    rows = markdown_rows(result.to_markdown(names={"fine-tune": "newton-fisher"}))
    assert [row[-1] for row in rows if row[0] == "newton-fisher"] == [
        "no certificate",
        "certified, ε = 1, δ = 1e-05",
    ]


def test_settings_that_differ_in_their_guarantee_have_a_mark_each():
    protocols = ["newton-fisher", "fine-tune"]
    result = sweep(
        "star", "breast-cancer", model=["logistic", "mlp"], protocols=protocols
    )
    text = result.to_markdown(columns=["model"], metrics=["test-accuracy"])
    assert re.search(r"\| newton-fisher \| [\d.]+<sup>C</sup> \| [\d.]+<sup>[HN]", text)
    assert "| fine-tune<sup>N</sup> |" in text


def test_rows_with_one_printed_name_are_both_exported():
    result = comparison("samples")
    refusal = dfl.compare(
        trained(), REQUESTS["samples"], ["fed-eraser", "retrain"]
    ).refusals[0]
    twice = replace(result, refusals=(replace(refusal, protocol="fine-tune"),))
    assert (
        len(markdown_rows(twice.to_markdown()))
        == len(markdown_rows(result.to_markdown())) + 1
    )


def test_the_worst_peer_is_chosen_in_each_run(wide):
    frame = wide.to_frame(peers=True, seeds=True).query(
        "data == 'digits' and topology == 'star'"
    )
    runs = frame.groupby(["name", "seed"])
    worst = runs["forget-accuracy"].max(), runs["test-accuracy"].min()
    text = wide.to_markdown(
        columns=["data", "topology"], metrics=METRICS, peers="worst"
    )
    assert "worst peer" in text
    for row in markdown_rows(text)[1:-1]:
        for cell, values in zip(row[1:3], worst, strict=True):
            own = 100 * values[row[0]]
            assert numbers(cell) == pytest.approx([own.mean(), own.std()], abs=0.051)
    assert (worst[1] < runs["test-accuracy"].mean() - 0.01).any()


def test_a_score_of_the_whole_network_is_not_shown_as_the_worst_peers(wide):
    for peers, is_shown in ("mean", True), ("worst", False):
        head = markdown_rows(wide.to_markdown(peers=peers))[0]
        assert any("gap" in title for title in head) == is_shown
        assert any("bytes" in title for title in head)
        assert ("gap" in {*wide.versus("Retrain", peers=peers)["metric"]}) == is_shown
    with pytest.raises(InvalidArgumentError, match="'gap', which describes the whole"):
        wide.versus("Retrain", metrics=["gap"], peers="worst")


def test_private_and_plain_training_stand_side_by_side():
    trainers = [None, dfl.DpGossip(epsilon=2), dfl.DpGossip(epsilon=4)]
    result = sweep("star", "digits", trainer=trainers, protocols=["retrain"])
    for column in "training-epsilon", "trainer":
        text = result.to_markdown(
            columns=[column], metrics=["test-accuracy"], names={"default": "Plain"}
        )
        head, *rows = markdown_rows(text)
        assert [row[0] for row in rows] == ["(before)", "(retrained)", "retrain"]
        assert head[1].startswith("Plain: ")
        assert all(x for x, title in zip(rows[2], head, strict=True) if "acc" in title)


def test_a_value_that_two_settings_share_needs_its_settings_name():
    result = sweep(
        "star", "digits", rounds=[2, 4], batch_size=[4, 8], protocols=["retrain"]
    )
    asked = {"metrics": ["test-accuracy"]}
    with pytest.raises(InvalidArgumentError, match=r"batch size=4.*got '4'"):
        result.to_markdown(names={"4": "Four"}, **asked)
    text = result.to_markdown(names={"rounds=4": "Long", "8": "Large"}, **asked)
    assert "Long, batch size=4" in text
    assert "rounds=2, Large" in text


def test_the_worst_peer_of_a_comparison():
    result = comparison("peer")
    least = result.to_frame(peers=True).groupby("name")["test-accuracy"].min()
    text = result.to_markdown(metrics="test-accuracy", peers="worst")
    shown = {name: float(cell) for name, cell, _ in markdown_rows(text)[1:]}
    assert shown == pytest.approx(dict(100 * least), abs=0.051)


def test_intervals_are_those_of_a_t_test(wide):
    frame = wide.to_frame(seeds=True).query("data == 'digits' and topology == 'star'")
    text = wide.to_markdown(
        columns=["data", "topology"], metrics="test-accuracy", intervals=True
    )
    assert "95 %" in text
    for name, cell, *_ in markdown_rows(text)[1:-1]:
        values = 100 * frame[frame["name"] == name]["test-accuracy"]
        low, high = stats.ttest_1samp(values, 0).confidence_interval()
        assert numbers(cell)[1] == pytest.approx((high - low) / 2, abs=0.051)


@pytest.mark.parametrize("peers", ["mean", "worst"])
def test_paired_differences_are_those_of_scipy(wide, peers):
    found = wide.versus("newton-fisher", metrics=["test-accuracy"], peers=peers)
    assert set(found["versus"]) == PROTOCOLS.keys() - {"newton-fisher"}
    frame = wide.to_frame(seeds=True, peers=peers == "worst")
    values = frame.groupby(["data", "topology", "name", "seed"])["test-accuracy"].min()
    paired = found.query("versus != 'fed-eraser' and low < high")
    assert len(paired) > 10
    for row in paired.itertuples():
        ours, other = (
            values[row.data, row.topology, x] for x in (row.protocol, row.versus)
        )
        interval = stats.ttest_rel(ours, other).confidence_interval()
        wanted = [(ours - other).mean(), *interval, 3]
        assert [row.difference, row.low, row.high, row.seeds] == pytest.approx(
            wanted, abs=1e-12
        )
    refused = found.query("versus == 'fed-eraser'")
    assert refused["difference"].isna().all()
    assert set(zip(refused["seeds"], refused["caveat"], strict=True)) == {
        (0, "fed-eraser: lacking a run")
    }


def test_only_shared_seeds_are_paired(wide):
    def without_a_seed(row):
        kept = tuple(trial for trial in row.trials if trial.seed != 1)
        return replace(row, trials=kept) if row.method == "Retrain" else row

    block = replace(
        wide.blocks[0], rows=tuple(map(without_a_seed, wide.blocks[0].rows))
    )
    row = (
        replace(wide, blocks=(block,))
        .versus("newton-fisher", metrics="test-accuracy")
        .iloc[0]
    )
    frame = wide.to_frame(seeds=True).query("seed != 1")
    values = (
        frame[frame["setting"] == block.title].groupby("name")["test-accuracy"].mean()
    )
    assert (row["versus"], row["seeds"]) == ("Retrain", 2)
    assert row["difference"] == pytest.approx(
        values["newton-fisher"] - values["Retrain"]
    )


def test_the_requests_of_one_seed_are_one_pair():
    protocols = [dfl.FineTune(rounds=1), "retrain"]
    result = dfl.benchmark(
        GRAPH, data(), request="each-peer", protocols=protocols, rounds=2, seeds=[0, 1]
    )
    values = result.to_frame(seeds=True).set_index("method")["test-accuracy"]
    (row,) = result.versus("fine-tune", metrics="test-accuracy").itertuples()
    wanted = stats.ttest_rel(
        values["fine-tune"], values["retrain"]
    ).confidence_interval()
    assert [row.low, row.high, row.seeds] == pytest.approx([*wanted, 2])


def test_one_seed_gives_a_difference_and_no_interval():
    result = comparison("samples")
    found = result.versus("salun", metrics=["gradients"]).set_index("versus")
    costs = result.to_frame().set_index("name")["cost-gradient-evaluations"]
    np.testing.assert_array_equal(
        found["difference"], costs["salun"] - costs[["fine-tune", "newton-fisher"]]
    )
    assert found[["low", "high"]].isna().all(axis=None)
    assert set(found["seeds"]) == {1}


def test_what_a_result_cannot_give_is_refused(wide, tmp_path):
    stream = dfl.compare(trained(), [REQUESTS["samples"]], ["fine-tune", "retrain"])
    assert list(stream.versus("fine-tune", metrics="bytes")["versus"]) == ["retrain"]
    for result, options in (
        (wide, {"columns": ["dataset"]}),
        (wide, {"names": {"ring": "Ring"}}),
        (wide, {"names": ["star"]}),
        (wide, {"metrics": []}),
        (wide, {"peers": True}),
        (comparison("samples"), {"columns": ["data"]}),
        (stream, {"peers": "worst"}),
        (
            sweep(["star", "path"], "digits", request=None, protocols=USUAL),
            {"columns": "topology"},
        ),
    ):
        for export in (result.to_latex, result.to_markdown):
            with pytest.raises(
                (InvalidArgumentError, InvalidTypeError),
                match=f"^{next(iter(options))}: must be",
            ):
                export(tmp_path / "table", **options)
    assert not (tmp_path / "table").exists()
    with pytest.raises(
        InvalidArgumentError, match=r"^protocol: must be one of .*Retrain"
    ):
        wide.versus("retrain")


def test_a_printed_cost_is_accepted_as_a_metric(wide):
    outcome = comparison("samples")["fine-tune"]
    assert {row["metric"] for row in dfl.evaluate(outcome, "time").rows} == {
        "cost-simulated-seconds"
    }
    result = dfl.compare(trained(), REQUESTS["samples"], "retrain", metrics="bytes")
    assert result.shown_metrics == ("cost-payload-bytes",)
    figure = dfl.plot(wide, "lines", axis="topology", metric="bytes")
    assert set(figure.frame()["metric"]) == {"cost-payload-bytes"}


def test_the_end_of_a_capacity_is_exported_only_with_that_capacity():
    run = dfl.simulate("ring", blobs([30, 20, 25, 35]), "logistic", rounds=20)
    requests = [dfl.ForgetRequest.samples(peer, [0, 1]) for peer in (0, 2)]
    result = dfl.compare(run, requests, [dfl.NewtonFisher(epsilon=1e-9), "retrain"])
    assert "end of capacity" in result.to_markdown(metrics=["capacity"])
    assert "end of capacity" not in result.to_markdown(metrics=["test-accuracy"])
