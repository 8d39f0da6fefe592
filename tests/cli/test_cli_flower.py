"""The command ``flower``: an app's folder goes in, a run folder and a page come out."""

import csv
import json
import socket
import sys

import numpy as np
import pytest
from safetensors.numpy import load_file

from dfl_unlearn import cli, errors, plot, write_report
from dfl_unlearn.flower import run_app
from dfl_unlearn.reporting.report import report_page
from dfl_unlearn.reporting.results.flower_app import AppView
from tests.support.browser import launched, opened
from tests.support.flower_apps import DIGITS, PATH_OF_FOUR, client, new_app, server

PROJECT = """
[project]
name = "<b>tiny</b>"
[tool.flwr.app.components]
clientapp = "tiny_flower:client"
serverapp = "tiny_flower:server"
[tool.flwr.app.config]
seed = 1
inner.step_size = 0.5
[tool.flwr.federations]
default = "local"
local.options.num-supernodes = 4
"""
CODE = """
from tests.support.flower_apps import old_app
print("the app's own words")
client, server = old_app()
"""


def called(*arguments):
    with pytest.raises(SystemExit) as end:
        cli.main(list(map(str, arguments)))
    return end.value.code


def written(folder, project=PROJECT, code=CODE):
    folder.mkdir(exist_ok=True)
    (folder / "pyproject.toml").write_text(project)
    (folder / "tiny_flower.py").write_text(code)
    return folder


@pytest.fixture(autouse=True)
def apart(tmp_path, monkeypatch):
    monkeypatch.setenv("DFL_UNLEARN_RUNS", str(tmp_path / "runs"))
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    sys.modules.pop("tiny_flower", None)


@pytest.mark.long
def test_the_example_learns_and_forgets_without_a_socket(tmp_path, capsys, monkeypatch):
    used = []
    for name in ("connect", "connect_ex", "bind", "sendto"):
        monkeypatch.setattr(socket.socket, name, lambda *given: used.append(given))
    assert called("flower", DIGITS, "num-server-rounds=8", "--forget-peer", "3") == 0
    assert "1 hop   peers 2, 4" in capsys.readouterr().out
    assert used == []
    folder = tmp_path / "runs" / "digits-app"
    view = AppView.open(folder)
    assert view.metrics["with", "evaluate", "accuracy"][-1].mean() > 0.7
    assert (np.diff([hop.norm for hop in view.by_hop()]) < 0).all()
    assert (folder / "figures" / "topology.png").is_file()


@pytest.mark.long
def test_the_folder_holds_all_and_report_opens_it_without_the_app(tmp_path, capsys):
    app, out = written(tmp_path / "app"), tmp_path / "my results"
    options = ("--topology", "path", "--forget-peer", "3", "--out", out, "--json")
    assert called("flower", app, "seed=7", "inner.step_size=2", *options) == 0
    told = json.loads(capsys.readouterr().out)
    assert told["influence"]["norms"] == pytest.approx([0, 1 / 3, 2, 11 / 3])
    assert told["metrics"]["without"]["evaluate"]["x"][3] is None
    assert AppView.open(out).config == {"seed": "7", "inner.step_size": "2"}
    (models,) = load_file(out / "arrays.safetensors").values()
    assert models[:, 0] == pytest.approx(PATH_OF_FOUR[1])
    rows = csv.reader((out / "metrics.csv").read_text().splitlines())
    first = [row[5] for row in rows if row[:4] == ["with", "evaluate", "x", "1"]]
    assert list(map(float, first)) == pytest.approx(PATH_OF_FOUR[0])

    page = (out / "report.html").read_text()
    assert 'id="moved"' in page
    assert "not a certificate" in page
    assert "<b>tiny" not in page
    (out / "report.html").unlink()
    del sys.modules["tiny_flower"]
    assert called("report", out, "--figures", "gif") == 0
    assert (out / "report.html").read_text() == page
    assert "tiny_flower" not in sys.modules
    assert called("resume", out) == called("flower", app, "--out", out) == 2
    said = capsys.readouterr().err
    assert "only 'report' opens" in said
    assert "got one with files" in said


@pytest.mark.slow
@pytest.mark.browser
def test_a_telephone_draws_every_figure_and_the_whole_table(tmp_path):
    view = AppView.of(run_app(new_app(rounds=3)), forget_peer=3)
    file = write_report(view, tmp_path / "page.html")
    with launched() as browser, opened(browser, file, width=400) as page:
        assert page.js("document.querySelectorAll('.js-plotly-plot').length") == 5
        assert page.js("document.querySelector('table').offsetWidth") < 400


def test_both_worlds_are_compared_at_the_same_peers():
    view = AppView.of(run_app(new_app(rounds=1), "path", peers=4), forget_peer=3)
    assert view.final_table()[1][1] == ["x", "1.11 (0.333 to 2)", "0.778 (0.333 to 1)"]
    with pytest.raises(errors.InvalidArgumentError, match="peer: must be 3"):
        plot(view, peer=1)


def test_a_page_says_what_is_estimated_and_what_differs_from_fedavg():
    app = client(unequal=True, evaluates=False), server(fraction_train=0.5)
    page = report_page(run_app(app))
    for words in (
        "is estimated from",
        "not all peers trained",
        "weights all peers equally",
    ):
        assert words in page
    assert "changed no model" in report_page(AppView.of(run_app(app), forget_peer=0))


@pytest.mark.parametrize("change", [{"format": 2}, {"rounds": 5}, {"metrics": 1}])
def test_a_damaged_folder_is_named(change, tmp_path):
    file = AppView.of(run_app(new_app(), peers=3)).save(tmp_path / "run") / "app.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | change))
    with pytest.raises(errors.StoreCorruptError, match=r"app\.json"):
        AppView.open(file.parent)


@pytest.mark.parametrize(
    ("files", "arguments", "words"),
    [
        ({"project": "[project]"}, [], "[tool.flwr.app.components] must have"),
        ({"code": "import no_such"}, [], "install the dependencies"),
        ({"code": "\n1 / 0"}, [], "division by zero (tiny_flower.py, line 2)"),
        ({"code": "client = 1"}, [], "must be a ClientApp"),
        ({}, ["sede=2"], "the app has seed, inner.step_size"),
        ({}, ["seed=two"], "got the string 'two'"),
        ({}, ["--forget-peer", "4"], "got 4"),
        ({}, ["--topology", "rnig"], "'ring'"),
    ],
)
def test_bad_input_is_said_and_leaves_nothing(
    files, arguments, words, tmp_path, capsys
):
    assert called("flower", written(tmp_path / "app", **files), *arguments) == 2
    assert words in capsys.readouterr().err
    assert not (tmp_path / "runs").exists()


def test_one_app_is_never_run_in_the_place_of_its_namesake(tmp_path):
    run_app(written(tmp_path / "first"))
    with pytest.raises(errors.AppError, match=r"already imported from .*first"):
        run_app(written(tmp_path / "second"))
