"""The commands as a user types them; the heavy ones share one finished run."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from browser import launched, opened

import dfl_unlearn as dfl
from dfl_unlearn import cli
from dfl_unlearn.accounting.guarantee_statement import GuaranteeStatement
from dfl_unlearn.reporting.html.text_formatting import guarantee_badge

DOCS = Path(__file__).parents[2] / "docs"

NEWTON = ("--protocol", "newton-fisher")


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """A runs folder with a small finished run named ``demo``."""
    folder = tmp_path_factory.mktemp("runs")
    assert call("demo", "--runs", folder, "--quiet") == 0
    return folder


@pytest.fixture
def runs(finished, tmp_path_factory):
    """A copy of it that a test may change."""
    return shutil.copytree(finished, tmp_path_factory.mktemp("copy") / "runs")


def call(*words):
    with pytest.raises(SystemExit) as stop:
        cli.main([str(w) for w in words])
    return stop.value.code


@pytest.mark.long
def test_the_demo_tells_one_story_in_50_lines_of_80_columns(
    tmp_path, capsys, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DFL_UNLEARN_RUNS", raising=False)
    assert call("demo", "--name", "first") == 0
    out, err = capsys.readouterr()
    # The number of lines on elapsed time depends on the machine; a terminal has one.
    assert re.sub(r"(?m)^\.\.\. first\b.*\n", "", err) == ""
    lines = out.splitlines()
    assert len(lines) + 1 <= 50
    assert max(map(len, lines)) <= 80
    assert lines[-2:] == [
        "Next: dfl-unlearn unlearn first --peer 5 --all",
        "Results are in runs/first; open runs/first/report.html",
    ]
    _, spread, protocols, exact = re.split(r"(?m)^\d\. ", out)
    assert re.search(r"round +1 +2 +3 +4\n.*influences +3 +5 +7 +8\n", spread)
    trigger, test, guarantee = demo_columns(protocols)
    low, high = map(int, re.findall(r"(\d+) %", spread))
    assert 70 < low <= trigger["(before)"] <= high
    assert 15 > trigger["fine-tune"] > 5
    assert max(trigger[name] for name in ("newton-fisher", "rr-du", "retrain")) < 0.5
    assert abs(test["newton-fisher"] - test["retrain"]) < 1
    assert guarantee == {
        "(before)": "",
        "newton-fisher": "certified, ε = 1",
        "rr-du": "certified, ε = 1",
        "fine-tune": "no certificate",
        "retrain": "exact",
    }
    # If these differ, docs/backdoor.png must be redrawn too.
    guide = (DOCS / "first-steps.md").read_text()
    rows = re.findall(r"(?m)^\| `(\S+)` .* ([\d.]+) % \| ([\d.]+) % \|$", guide)
    for column, printed in enumerate((trigger, test), 1):
        documented = {row[0]: float(row[column]) for row in rows}
        assert documented == pytest.approx(printed, abs=0.15)
    trigger, _, guarantee = demo_columns(exact)
    assert (trigger["one-shot-newton"], guarantee["one-shot-newton"]) == (0, "exact")
    for words in ("ANOTHER MODEL", "is bitwise equal to", "leaves out the sums"):
        assert words in " ".join(exact.split())
    page = (tmp_path / "runs/first/report.html").read_text()
    headings = re.findall("<h[12]>(.*?)</h", page)
    assert headings[0] == "A backdoor spreads, and unlearning removes it"
    assert {"Spread of influence", "Remaining influence"} < set(headings)
    assert headings[-3] == "Exact unlearning, with another model"
    # The terminal leaves out the notes, so none may cast doubt on its tables.
    notes = re.findall('class="remark">(.*?)<', page.split("<h2>A linear head")[0])
    assert len(notes) == 3
    assert "rr-du erases" in notes[0]
    assert "remaining influence can exceed" in notes[1]  # only the report shows it
    assert "needs precomputation" in notes[2]
    assert "Forgetting class 3" in page


@pytest.mark.long
def test_run_prints_the_details_that_the_demo_leaves_out(finished, tmp_path, capsys):
    config = finished / "demo/config.toml"
    assert call("run", config, "--runs", tmp_path, "--no-report") == 0
    out, err = capsys.readouterr()
    for part in ("TRAINED", "INFLUENCE", "Forgetting all data of peer 3", "CERTIFIED"):
        assert part in out
    assert "peer 3 reached all peers by round 4" in out
    assert "influence on the parameters" in " ".join(out.split())
    assert "--peer 5 --all  # unlearn all data of peer 5" in out
    assert "... training 8 peers" in err


def demo_columns(text):
    """Attack success rate, test accuracy and guarantee, each by the row's name."""
    rows = re.findall(r"(?m)^  (\S+) +([\d.]+) +([\d.]+)(?:.*B  (.*))?$", text)
    return [
        {r[0]: kind(r[k]) for r in rows}
        for k, kind in enumerate((float, float, str), 1)
    ]


@pytest.mark.browser
def test_the_result_is_on_the_first_screen_of_the_demo_s_report(finished):
    with launched() as browser, opened(browser, finished / "demo/report.html") as page:
        assert page.tab.viewport_size == {"width": 1280, "height": 800}
        box = page.tab.locator("header").bounding_box()
        assert box["y"] + box["height"] <= 800
        # The widest guarantee must fit beside the columns that stay unfolded.
        badge = json.dumps(
            guarantee_badge(GuaranteeStatement.of_status("certified_conditional"))
        )
        page.js(f"document.querySelector('.results .badge').outerHTML = {badge}")
        table = page.tab.locator(".results .scroll").first
        for width in (1100, 1200, 1250, 1280):
            page.tab.set_viewport_size({"width": width, "height": 800})
            page.tab.evaluate("new Promise(requestAnimationFrame)")  # columns fold
            assert table.evaluate("e => e.scrollWidth - e.clientWidth") == 0, width


@pytest.mark.long
def test_the_demo_s_folder_gives_the_figures_of_the_first_steps(finished):
    protocols = ["newton-fisher", "rr-du", "fine-tune", "retrain"]
    figure, remaining = (
        dfl.plot(finished / "demo", "unlearning", protocols=protocols, **options)
        for options in ({}, {"metric": "remaining-influence"})
    )
    spread = dfl.plot(finished / "demo", "topology", rounds=[1, 2, 3, 4, 1000]).frame()
    assert list(spread.query("share > 0").groupby("round").size()) == [3, 5, 7, 8, 8]
    means = dict(figure.frame().groupby("panel").value.mean().round(2))
    assert means.pop("before") > 0.7 > 0.15 > means.pop("fine-tune") > 0.05
    assert means == {"newton-fisher": 0, "rr-du": 0, "retrain": 0}
    left = remaining.frame().groupby("panel").value.mean()
    assert left["retrain"] == 0 < left["newton-fisher"] < 1e-3 < 0.5 < left["fine-tune"]


@pytest.mark.long
def test_a_trial_leaves_the_run_alone_and_a_commit_changes_it(runs, capsys):
    before = (runs / "demo" / "done.json").read_text()
    words = ("unlearn", "demo", "--runs", runs, "--peer", 5, "--all", *NEWTON)
    assert call(*words, "epsilon=0.5") == 0
    assert "ε = 0.5" in capsys.readouterr().out
    assert (runs / "demo" / "done.json").read_text() == before
    assert call("ledger", "demo", "--runs", runs) == 0
    out = capsys.readouterr().out
    assert "committed in this run: no noisy release" in out
    assert "trial r0.newton-fisher:" in out
    lines = [line.split() for line in out.splitlines() if "  peer:5 " in line]
    told = ["0", "1", "0.5", "no", "limit", "certified"]  # unprotected, releases, ε
    (asked,) = {line[1] for line in lines if line[-6:] == told}
    assert ["peer:5", asked, "peer:4,", "peer:6", "1000", *told] in lines
    assert ["peer:5", asked, "peer:0", "…", "public", "(6)", "0", *told] in lines
    assert call(*words, "--commit", "--no-reference") == 0
    assert "now holds the new state" in capsys.readouterr().out
    assert (runs / "demo" / "done.json").read_text() != before
    assert not list((runs / "demo" / "record").glob("*.safetensors"))
    assert call("ledger", "demo", "--runs", runs, "--json") == 0
    rows = json.loads(capsys.readouterr().out)["run"]
    assert {r["owner"] for r in rows} == {"peer:5"}
    assert call("ledger", "demo", "--runs", runs, "--verify") == 0
    out = capsys.readouterr().out
    assert "outcome r1.newton-fisher-2, committed: 2 entries, chain intact" in out
    assert "trial r1.newton-fisher: 2 entries, chain intact" in out
    # Forgotten once, forgotten for good: also in a new process.
    assert call(*words) == 2
    assert "forgotten already" in capsys.readouterr().err


@pytest.mark.long
def test_a_ledger_of_one_account_and_of_several_observers_together(runs, capsys):
    words = ("ledger", "demo", "--runs", runs, "--owner", "peer:3")
    assert call(*words, "--observer", "{peer:0,peer:2}", "--delta", "1e-6") == 0
    out = capsys.readouterr().out
    assert "ε (δ=1e-06)" in out
    assert "{peer:0,peer:2}  1000 " in out
    assert "certified (same noise, counted once)" in out
    assert "have no ε guarantee and cannot be recalled" in out
    assert call(*words, "--observer", "peer:2", "--json") == 0
    (row,) = json.loads(capsys.readouterr().out)["r0.newton-fisher"]
    assert (row["observer"], row["pre_request"], row["releases"]) == ("peer:2", 1000, 1)
    assert row["epsilon"] == pytest.approx(1.0)
    assert row["status"] == "certified"


def test_a_budget_shows_what_is_left_and_refuses_what_passes_it(tmp_path, capsys):
    file = tmp_path / "a.toml"
    file.write_text(
        '[topology]\nuse = "ring"\nn = 4\n[training]\nconverge = false\nrounds = 50\n'
        "[training.privacy_budget]\nepsilon_max = 1.2\n"
        '[data]\nuse = "gaussian-classes"\n'
    )
    assert call("run", file, "--runs", tmp_path, "--no-report", "--quiet") == 0
    where = ("--runs", tmp_path, "--no-reference", "--quiet")
    words = ("unlearn", "run", *where, *NEWTON, "--peer", 1, "--indices")
    kept_back = "state_policy=secret_state"  # from which the next request starts
    assert call(*words, "0,1", kept_back, "--commit") == 0
    folder = tmp_path / "run"

    def kept():  # the lock says who held it and when
        files = (p for p in folder.rglob("*") if p.is_file() and p.name != "lock")
        return {p: p.read_bytes() for p in files}

    before = kept()
    capsys.readouterr()
    assert call(*words, "2", kept_back, "--commit") == 4
    err = capsys.readouterr().err
    assert "request r1 needs ε=1.466 in total at δ=1e-05 for peer 1" in err
    assert "budget 1.2 (spent 1). Nothing was sent" in err
    assert kept() == before
    assert call("ledger", "run", "--runs", tmp_path, "--observer", "public") == 0
    line = next(x for x in capsys.readouterr().out.splitlines() if "  peer:1 " in x)
    first = ["peer:1", "r0", "public", "0", "0", "1", "1", "0.2", "certified"]
    assert line.split() == first
    assert call("ledger", "run", "--runs", tmp_path, "--verify") == 0
    # From the published models it pays for itself alone.
    assert call(*words, "2", "--commit") == 0
    capsys.readouterr()
    assert call("ledger", "run", "--runs", tmp_path, "--json") == 0
    rows = json.loads(capsys.readouterr().out)["run"]
    found = {(r["request"], r["releases"], r["exposed"]) for r in rows}
    assert found == {("r0", 1, 0), ("r1", 1, 1)}
    assert [r["remaining"] for r in rows] == pytest.approx([0.2] * len(rows))


def test_an_outcome_held_for_review_is_shown_and_not_committed(tmp_path, capsys):
    file = tmp_path / "a.toml"
    file.write_text(
        '[topology]\nuse = "ring"\nn = 4\n[training]\nconverge = false\nrounds = 50\n'
        '[data]\nuse = "gaussian-classes"\n'
    )
    assert call("run", file, "--runs", tmp_path, "--no-report", "--quiet") == 0
    before = (tmp_path / "run" / "manifest.json").read_bytes()
    words = (
        "unlearn",
        "run",
        "--runs",
        tmp_path,
        "--no-reference",
        "--peer",
        1,
        *NEWTON,
    )
    noisy = ("epsilon=0.001", "residual_cap=1.0", "recovery_rounds=0")
    capsys.readouterr()
    assert call(*words, "--indices", 0, *noisy, "--screen", "--commit") == 4
    out, err = capsys.readouterr()
    assert "held for review: mean test accuracy fell from" in out
    assert "CERTIFIED" in out
    assert "pass reviewed=True after reviewing it, or retrain" in err
    assert (tmp_path / "run" / "manifest.json").read_bytes() == before


@pytest.mark.long
def test_a_damaged_ledger_is_named_with_its_line(runs, capsys):
    words = ("ledger", "demo", "--runs", runs)
    place = runs / "demo" / "outcomes" / "r0.rr-du" / "ledger.jsonl"
    whole = place.read_bytes()
    first, second, _ = whole.split(b"\n")
    changed = second.replace(b"committed", b"reserved!")
    try:
        place.write_bytes(first + b"\n" + changed + b"\n")
        for more in ((), ("--verify",), ("--json",)):
            assert call(*words, *more) == 6
            err = capsys.readouterr().err
            assert "demo/outcomes/r0.rr-du/ledger.jsonl line 2: " in err
        place.write_bytes(first + b"\n")  # intact, but a line is gone
        assert call(*words, "--verify") == 6
        err = capsys.readouterr().err
        assert "demo/outcomes/r0.rr-du/ledger.jsonl: line 2 must have" in err
    finally:
        place.write_bytes(whole)
    assert call(*words, "--verify") == 0


@pytest.mark.parametrize(
    ("model", "trainer", "method"),
    [("mlp", "d-sgd", "fast-retrain"), ("logistic", "dp-gossip", "retrain")],
)
def test_the_default_protocol_is_exact_and_keeps_privacy(
    model, trainer, method, tmp_path, capsys
):
    data = dfl.PeerData.load("gaussian-classes", peers=4, partition="dirichlet")
    private = {"trainer": dfl.DpGossip(epsilon=3)} if trainer == "dp-gossip" else {}
    dfl.simulate("path", data, model, rounds=5, seed=0, folder=tmp_path, **private)
    words = (
        "unlearn",
        tmp_path,
        "--no-reference",
        "--commit",
        "--peer",
        1,
        "--indices",
    )
    assert call(*words, 0) == 0
    run = dfl.load_run(tmp_path)
    assert [(x.method, x.status) for x in run.certificates] == [(method, "exact")]
    assert call(*words, 1, "epsilon=0.5") == 2
    assert "--protocol: must be given" in capsys.readouterr().err
    if private:
        assert 3 < run.privacy.epsilon < 5
        assert call(*words, 1, *NEWTON) == 4
        assert "--give-up-privacy" in capsys.readouterr().err
        assert dfl.load_run(tmp_path).privacy == run.privacy
        assert call(*words, 1, *NEWTON, "--give-up-privacy") == 0
        assert dfl.load_run(tmp_path).privacy.epsilon == float("inf")


def test_the_json_of_a_ledger_says_what_holds_now(tmp_path, capsys):
    data = dfl.PeerData.load("gaussian-classes", peers=4)
    run = dfl.simulate("path", data, "logistic", rounds=20, seed=0, folder=tmp_path)
    protocol = dfl.OwnModels()
    run = dfl.commit_outcome(
        dfl.unlearn(run, dfl.ForgetRequest.whole_peer(1), protocol)
    )
    assert run.ledger.epsilon("peer:1", "public", 1e-5) < 50
    run = run.train(1)
    assert run.ledger.epsilon("peer:1", "public", 1e-5) == float("inf")
    assert (run.ledger.spent("peer:1", "public").values == float("inf")).all()
    assert call("ledger", tmp_path, "--json") == 0
    rows = json.loads(capsys.readouterr().out)["run"]
    assert {(row["status"], row["epsilon"]) for row in rows} == {("heuristic", None)}


def test_a_private_run_forgets_by_the_baseline(tmp_path, capsys):
    file = tmp_path / "private.toml"
    file.write_text(
        'name = "private"\n[topology]\nuse = "ring"\nn = 4\n'
        '[data]\nuse = "gaussian-classes"\n[training]\nconverge = false\nrounds = 5\n'
        'trainer = { use = "dp-gossip", noise_multiplier = 20.0 }\n'
    )
    assert call("run", file, "--runs", tmp_path, "--no-report") == 0
    words = ("unlearn", "private", "--runs", tmp_path, "--peer", 1, "--no-reference")
    forget = (*words, "--indices", "0,4")
    assert call(*forget, "--protocol", "dp-gossip", "delta=1e-6") == 0
    out = capsys.readouterr().out
    assert "CERTIFIED" in out
    assert "scope: view_joint" in out
    assert call(*words, "--all", "--protocol", "dp-gossip") == 2
    assert "dp-gossip supports class, samples" in capsys.readouterr().err
    assert call(*forget, "--protocol", "dp-gosip") == 2
    assert "did you mean 'dp-gossip'" in capsys.readouterr().err


@pytest.mark.long
def test_a_report_is_drawn_again(runs, tmp_path, capsys):
    page = tmp_path / "page.html"
    words = ("report", "demo", "--runs", runs, "--out", page, "--figures", "svg,gif")
    assert call(*words) == 0
    assert capsys.readouterr().out.strip() == str(page)
    assert page.read_text().startswith("<!DOCTYPE html>")
    figures = runs / "demo" / "figures"
    assert (figures / "topology.svg").is_file()
    assert (figures / "influence.gif").read_bytes().startswith(b"GIF89a")


@pytest.mark.long
def test_a_class_request_and_json(runs, capsys):
    words = ("unlearn", "demo", "--runs", runs, "--class", 4, "--no-reference", *NEWTON)
    assert call(*words, "--json") == 0
    document = json.loads(capsys.readouterr().out)
    assert document["certificate"]["status"] == "certified"
    assert document["committed"] is False


@pytest.mark.long
def test_a_request_from_a_file(runs, tmp_path, capsys):
    file = tmp_path / "request.toml"
    file.write_text('kind = "samples"\npeer = 2\nindices = [0, 3]\nadaptive = true\n')
    words = (
        "unlearn",
        "demo",
        "--runs",
        runs,
        "--request",
        file,
        "--no-reference",
        *NEWTON,
    )
    assert call(*words) == 0
    assert "CERTIFIED, CONDITIONAL" in capsys.readouterr().out


def test_several_requests_from_a_file_in_order_or_as_one(tmp_path, capsys):
    experiment = tmp_path / "a.toml"
    experiment.write_text(
        '[topology]\nuse = "ring"\nn = 4\n[training]\nconverge = false\nrounds = 50\n'
        '[data]\nuse = "gaussian-classes"\n'
    )
    assert call("run", experiment, "--runs", tmp_path, "--no-report", "--quiet") == 0
    file = tmp_path / "requests.toml"
    entry = '[[forget]]\nkind = "samples"\npeer = 2\nindices = '
    file.write_text(f"{entry}[0]\n{entry}[3, 4]\n")
    words = (
        "unlearn",
        "run",
        "--runs",
        tmp_path,
        "--request",
        file,
        "--no-reference",
        *NEWTON,
    )
    capsys.readouterr()
    assert call(*words, "--json", "--coalesce") == 0
    one = json.loads(capsys.readouterr().out)
    assert one["certificate"]["epsilon"] == 1.0
    assert "2 requests (1, 2) executed as one" in one["certificate"]["notes"][-1]
    assert call(*words, "--json", "--commit") == 0
    outcomes = json.loads(capsys.readouterr().out)["outcomes"]
    assert [o["request"] for o in outcomes] == ["r1", "r2"]  # r0 was the trial
    epsilons = [o["certificate"]["epsilon"] for o in outcomes]
    assert epsilons == [1.0, 1.0]  # each about its own rows
    assert call("ledger", "run", "--runs", tmp_path, "--json") == 0
    rows = json.loads(capsys.readouterr().out)["run"]
    assert {(r["request"], r["releases"], r["exposed"]) for r in rows} == {
        ("r1", 1, 0),
        ("r2", 1, 1),  # its rows were still in the first one
    }
    file.write_text(f"{entry}[6]\n")
    assert call(*words, "--json", "--commit", "--keep-checkpoints") == 0
    certificate = json.loads(capsys.readouterr().out)["certificate"]
    # What is printed is what was written, not the trial's.
    assert not any("a trial" in line for line in certificate["exposure"])
    file.write_text("forget = []\n")
    assert call(*words) == 2
    assert "must name at least one request" in capsys.readouterr().err


@pytest.mark.parametrize("kind", cli.list_.KINDS)
def test_every_kind_is_listed_with_help(kind, capsys):
    assert call("list", kind, "--verbose") == 0
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) > 1
    assert call("list", kind, "--json") == 0
    for entry in json.loads(capsys.readouterr().out)[kind]:
        assert entry["help"], entry["name"]


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        ("unlearn demo --peer 99 --all", 2, "peer: must be in 0..7, got 99"),
        ("unlearn demo", 2, "specify what to forget"),
        ("unlearn demo --peer 1 --fraction 0.1 --all", 2, "cannot be combined"),
        ("unlearn demo --all", 2, "--all needs --peer"),
        ("unlearn demo --peer 1 --request r.toml", 2, "set peer or peers in the file"),
        ("unlearn demo --peer 1 --indices a,b", 2, "must be comma-separated integers"),
        ("unlearn demo --peer 1 --indices 0,9999", 2, "index 9999 out of range"),
        ("unlearn demo --peer 1 --indices 0,0", 2, "must be unique"),
        (
            "unlearn demo --protocol newton-fisher --peer 1 --all epsilom=1",
            2,
            "Did you mean 'epsilon'",
        ),
        (
            "unlearn demo --protocol newton-fisher --peer 1 --all epsilon=0",
            2,
            "epsilon: must be",
        ),
        ("unlearn demo --peer 1 --all --protocol newton", 2, "'newton-fisher'"),
        (
            "unlearn demo --protocol newton-fisher --peer 1 --all residual_cap=1e-14",
            4,
            "nothing was sent",
        ),
        ("unlearn nothing --peer 1 --all", 2, "must be a run folder"),
        ("report demo --figures eps", 2, "--figures: must be png, svg, pdf, gif"),
        ("unlearn demo --peer 3 --fraction 0.2 --screen", 4, "above max_share 10%"),
        ("ledger demo --observer node:1", 2, "got 'node:1'"),
        ("ledger demo --owner 3", 2, "owner: must be"),
        ("ledger demo --delta 1", 2, "delta: must be"),
        ("list things", 2, "KIND: must be one of"),
        ("demo --name ../x", 2, "run name: must be 1 to 64"),
    ],
)
@pytest.mark.long
def test_mistakes_are_explained_without_a_traceback(runs, words, code, message, capsys):
    before = set(runs.rglob("*"))
    if "residual_cap" in words:  # the rows themselves turned it down: that is noted
        before |= {runs / "demo" / "refusals.jsonl"}
    words = words.split()
    if words[0] != "list":
        words += ["--runs", str(runs)]
    assert call(*words) == code
    err = capsys.readouterr().err
    assert message in err
    assert "Traceback" not in err
    assert set(runs.rglob("*")) == before


def test_a_dry_run_prints_a_file_that_runs(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    file = tmp_path / "a.toml"
    file.write_text(
        '[topology]\nuse = "ring"\nn = 4\n[training]\nconverge = false\nrounds = 3\n'
    )
    assert call("run", file, "--dry-run", "training.rounds=2") == 0
    resolved = capsys.readouterr().out
    assert "rounds = 2" in resolved
    assert sorted(p.name for p in tmp_path.iterdir()) == ["a.toml"]
    (tmp_path / "b.toml").write_text(resolved)
    assert call("run", "b.toml", "--no-report", "--name", "b", "--json") == 0
    assert json.loads(capsys.readouterr().out)["outcomes"] == []
    assert not (tmp_path / "runs" / "b" / "report.html").exists()


@pytest.mark.long
def test_a_run_without_requests_has_a_page(tmp_path, capsys):
    file = tmp_path / "a.toml"
    file.write_text(
        '[topology]\nuse = "ring"\nn = 4\n[training]\nconverge = false\nrounds = 3\n'
    )
    assert call("run", file, "--runs", tmp_path / "r") == 0
    assert (tmp_path / "r" / "run" / "report.html").is_file()


def test_an_internal_error_asks_for_a_report(monkeypatch, capsys):
    def broken(*args):
        raise RuntimeError("boom\x1b[31m")

    monkeypatch.setattr(cli.list_, "load_registry", broken)
    assert call("list") == 1
    err = capsys.readouterr().err
    assert "internal error: RuntimeError: boom[31m" in err
    assert "Please report" in err


def test_an_interrupt_ends_with_130(monkeypatch):
    def interrupted(*args):
        raise KeyboardInterrupt

    monkeypatch.setattr(cli.list_, "load_registry", interrupted)
    assert call("list") == 130


def test_help_is_fast_and_loads_no_torch():
    code = (
        "import sys; sys.argv=['dfl-unlearn','--help']\n"
        "import dfl_unlearn.cli as c\n"
        "try:\n    c.main()\nexcept SystemExit as e:\n    assert e.code == 0\n"
        "assert not {'torch', 'numpy', 'pandas'} & set(sys.modules)\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=600
    )
    assert done.returncode == 0, done.stderr
    for command in ("demo", "run", "unlearn", "report", "list", "ledger"):
        assert command in done.stdout


@pytest.mark.slow
def test_the_demo_as_json_and_its_outcomes_in_the_order_they_were_made(
    tmp_path, capsys
):
    from dfl_unlearn import load_run
    from dfl_unlearn.unlearning.storage.outcomes import load_outcomes

    assert call("demo", "--runs", tmp_path, "--json") == 0
    document = json.loads(capsys.readouterr().out)
    names = ["newton-fisher", "rr-du", "fine-tune", "retrain"]
    assert [o["protocol"] for o in document["outcomes"]] == names
    spent = {
        o["protocol"]: m["value"]
        for o in document["outcomes"]
        for m in o["metrics"]
        if m["metric"] == "epsilon-spent"
    }
    assert spent == {
        "newton-fisher": 1.0,
        "rr-du": 1.0,
        "fine-tune": None,
        "retrain": 0.0,
    }
    read = load_outcomes(load_run(tmp_path / "demo"))
    assert [o.protocol_name for o in read] == names
    assert document["digest"] == read[0].run.digest


def test_the_ledger_as_json_gives_a_heuristic_account_no_epsilon(tmp_path, capsys):
    data = dfl.PeerData.load("gaussian-classes", peers=3)
    run = dfl.simulate("ring", data, "logistic", rounds=6, folder=tmp_path / "run")
    for protocol in ("wu2026", "newton-fisher"):
        dfl.unlearn(run, dfl.ForgetRequest.samples(1, [0]), protocol, folder=run.folder)
    assert call("ledger", run.folder, "--json") == 0
    books = json.loads(capsys.readouterr().out)
    heuristic, certified = books["r0.wu2026"][0], books["r0.newton-fisher"][0]
    assert (heuristic["epsilon"], certified["nominal_epsilon"]) == (None, None)
    assert heuristic["nominal_epsilon"] == pytest.approx(1, abs=1e-3)
    assert certified["epsilon"] == pytest.approx(1, abs=1e-3)
