"""What a release stored keeps its meaning: requests, sweeps and defaults.

``record.py`` wrote the archives and ``defaults.json`` with each release's own code:
commit 817a8cd is release 1, 9bd0f36e is 2, dd97c8a7 is 3, 0.3.0 is 4, and 0.4.0 is 5.
"""

import json
import runpy
import shutil
import tarfile
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from dfl_unlearn import (
    BenchmarkResult,
    Certificate,
    Sweep,
    SweepView,
    failed_cases,
    load_run,
    run_sweep,
    unlearn,
)
from dfl_unlearn._core import settings_serialization
from dfl_unlearn._core.settings_serialization import (
    CHANGED_DEFAULTS,
    RELEASE,
    release_defaults,
)
from dfl_unlearn.errors import ReplayDivergedError
from dfl_unlearn.experiment import load_experiment, read_experiment
from dfl_unlearn.experiment.config_files import with_release_defaults
from dfl_unlearn.experiment.sweeps.plan_file import with_folder_version_defaults
from dfl_unlearn.simulation.folder import cross_platform_tolerance
from dfl_unlearn.unlearning.contracts import unlearners
from dfl_unlearn.unlearning.storage import replay_committed_requests
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes
from dfl_unlearn.unlearning.storage.state_recovery import resume_and_replay_requests

HERE = Path(__file__).parent
RECORD = runpy.run_path(str(HERE / "record.py"))
RELEASES = (1, 2, 3, 4, 5, 6, 7, 8, 9)
ACROSS_PROCESSORS = 1e-4  # relative; other processors round differently


@cache
def files_of(release):
    with tarfile.open(HERE / f"release{release}.tar.xz") as archive:
        members = (member for member in archive if not member.isdir())
        return {Path(x.name): archive.extractfile(x).read() for x in members}


@pytest.fixture(autouse=True)
def unpacked(request, tmp_path, monkeypatch):
    """Unpack the test's release, or the run that it names, into the working folder."""
    monkeypatch.chdir(tmp_path)
    if "release" not in request.fixturenames:
        return
    files = files_of(request.getfixturevalue("release"))
    run = "runs", request.node.callspec.params.get("name")
    for path in [x for x in files if x.parts[:2] == run] or files:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(files[path])


def contents(folder):
    return {place: place.read_bytes() for place in folder.rglob("*") if place.is_file()}


def distance(found, stored):
    return float((found.params - stored.params).norm() / stored.params.norm())


# --- certificates -------------------------------------------------------------------

IDEAL_RUN = (
    "an ideal run that finds the exact minimizer on the retain set, adds the same "
    "noise and resumes training"
)
REFERENCES = {
    "retrain": {
        1: "retraining without the forget set, reusing the first run's batches"
    },
    "newton-fisher": {
        1: "the exact minimizer of the retained objective plus the same noise and "
        "recovery rounds",
        3: IDEAL_RUN,
    },
    "one-shot-newton": {3: IDEAL_RUN},
    "noisy-fine-tune": {
        2: "the same training on the retained rows from the ball's centre plus the "
        "same noise",
        3: "the same training on the retain set, starting from the ball's centre plus "
        "the same noise",
    },
    "rr-du": {
        1: "the exact minimizer of the retained objective, released with the same "
        "noise and walked in the same way",
        2: "any model that never had the data, put into the same ball, released with "
        "the same noise and walked in the same way",
        3: "what rr-du would produce if it started from a model that never saw the "
        "forget set",
    },
}
"""What version 0.6.0 read from each certificate, by the first release that wrote it."""


@pytest.mark.parametrize("number", RELEASES)
def test_a_stored_certificate_keeps_its_reference_also_when_it_is_rewritten(number):
    files = files_of(number)
    texts = [files[path].decode() for path in files if path.name == "certificate.json"]
    assert len(texts) >= 3
    for claim in map(Certificate.from_json, texts):
        wordings = REFERENCES[claim.method]
        expected = wordings[max(first for first in wordings if first <= number)]
        rewritten = Certificate.from_json(replace(claim, notes=()).to_json())
        assert claim.reference == rewritten.reference == expected


# --- replays ------------------------------------------------------------------------

COMMITTED = [
    (release, f"{model}.{protocol['use']}")
    for model, protocol, since in RECORD["REQUESTS"]
    for release in RELEASES[since - 1 :]
]
RETIRED = (2, "mlp.newton-fisher")
WITH_MODEL_NORM = ("newton-fisher", "rr-du", "noisy-fine-tune", "one-shot-newton")
MEASURED = [x for x in COMMITTED if x[1].endswith(WITH_MODEL_NORM) and x != RETIRED]


@pytest.mark.matrix(every=2)
@pytest.mark.long
@pytest.mark.parametrize(("release", "name"), [x for x in COMMITTED if x != RETIRED])
def test_a_replay_gives_the_stored_model_or_changes_nothing(release, name):
    folder = Path("runs", name)
    stored = load_run(folder).state
    (folder / "state/final.safetensors").unlink()
    before = contents(folder)
    try:
        restored, refusal = resume_and_replay_requests(folder).state, ""
    except ReplayDivergedError as error:
        refusal = str(error)
    if refusal:  # only on another processor, if the release measured nothing
        assert release < 3
        assert name in ("mlp.at-peer", "logistic.fine-tune")
        assert "no sketch or measurement" in refusal
        assert contents(folder) == before
    else:
        assert distance(restored, stored) <= ACROSS_PROCESSORS


@pytest.mark.matrix(every=3)
@pytest.mark.long
@pytest.mark.parametrize(("release", "name"), MEASURED)
def test_stored_measurements_agree_with_a_replay_that_rounds_differently(
    release, name, monkeypatch
):
    carry_out = replay_committed_requests.carried_out_again

    def rounded(*args, **kwargs):
        outcome = carry_out(*args, **kwargs)
        params = outcome.state.params * (1 + 1e-6)
        return replace(outcome, state=replace(outcome.state, params=params))

    monkeypatch.setattr(replay_committed_requests, "carried_out_again", rounded)
    monkeypatch.setattr(
        cross_platform_tolerance, "processor_and_libraries", lambda: ["another"]
    )
    folder = Path("runs", name)
    stored = load_run(folder).state
    for pattern in ("final.safetensors", "state.safetensors", "state-sketch.json"):
        for place in folder.rglob(pattern):
            place.unlink()
    restored = resume_and_replay_requests(folder).state
    assert 0 < distance(restored, stored) <= ACROSS_PROCESSORS


@pytest.mark.parametrize(("release", "name"), [RETIRED])
def test_a_request_whose_algorithm_is_gone_is_not_replayed(release, name):
    folder = Path("runs", name)
    (folder / "state/final.safetensors").unlink()
    before = contents(folder)
    with pytest.raises(ReplayDivergedError, match=r"newton-fisher of version 0\.1\.0"):
        resume_and_replay_requests(folder)
    assert contents(folder) == before


@pytest.mark.parametrize(("release", "name"), [RETIRED])
def test_measurements_reveal_a_changed_algorithm_that_is_not_listed(
    release, name, monkeypatch
):
    target = "dfl_unlearn.unlearning.earlier_algorithms.is_retired"
    monkeypatch.setattr(target, lambda *_, **__: False)
    folder = Path("runs", name)
    (folder / "state/final.safetensors").unlink()
    before = contents(folder)
    with pytest.raises(ReplayDivergedError, match="correction_norm must be within"):
        resume_and_replay_requests(folder)
    assert contents(folder) == before


@pytest.mark.parametrize("release", [2])
def test_an_interrupted_attempt_is_not_finished_by_another_algorithm(release):
    place = next(Path("sweeps/protocols").glob("cases/*/outcomes/r0.newton-fisher"))
    run = load_run(place.parents[1])
    (first,) = load_outcomes(run)
    (place / "outcome.json").unlink()
    before = contents(place)
    with pytest.raises(ReplayDivergedError, match="another request_id"):
        unlearn(run, first.request, first.protocol, folder=run.folder)
    assert contents(place) == before
    request = replace(first.request, request_id="again")
    assert unlearn(run, request, first.protocol, folder=run.folder).status == "complete"


# --- sweeps -------------------------------------------------------------------------


def sweep_of(release, name, seeds):
    return Sweep(**RECORD["sweeps"](release)[name], seeds=seeds)


def set_aside(folder, seed):
    """Remove the cases of one seed; return their outcomes and data by case."""
    found = {}
    for case in SweepView.open(folder).cases:
        if case.seed == seed:
            run = load_run(shutil.move(case.folder, f"aside-{case.name}"))
            found[case.name] = load_outcomes(run)[0]
    return found


def counts(view):
    rows = view.summary().query("world == 'after' and metric == 'test-accuracy'")
    return dict(zip(rows["protocol"], rows["count"], strict=True))


@pytest.mark.matrix(every=2)
@pytest.mark.long
@pytest.mark.parametrize("release", RELEASES)
def test_a_seed_added_to_a_sweep_is_what_its_release_computed(release):
    folder = Path("sweeps/data")
    stored, kept = set_aside(folder, seed=1), contents(folder / "cases")
    for _ in range(2):  # the first call rewrites the plan
        run_sweep(sweep_of(release, "data", (0, 1)), folder)
    assert not failed_cases(folder)
    assert kept.items() < contents(folder / "cases").items()
    assert len(stored) == (3 if release == 1 else 4)
    for name, then in stored.items():
        (now,) = load_outcomes(load_run(folder / "cases" / name))
        assert now.run.data.fingerprint() == then.run.data.fingerprint()
        assert now.run.data.num_classes == then.run.data.num_classes
        assert distance(now.state, then.state) <= ACROSS_PROCESSORS


@pytest.mark.parametrize("release", RELEASES)
def test_an_experiment_as_the_base_has_the_release_s_defaults_too(release):
    folder, given = Path("sweeps/data"), sweep_of(release, "data", (0,))
    names = set()
    for data in given.axes["data"]:
        base = read_experiment({**given.base, "data": data})
        sweep = Sweep(base=base, axes={"training.rounds": [6]}, seeds=(0, 1))
        names |= {x.name for x in with_folder_version_defaults(folder, sweep).cases()}
    assert names == {case.name for case in SweepView.open(folder).cases}


@pytest.mark.matrix(every=2)
@pytest.mark.long
@pytest.mark.parametrize(
    ("release", "rows"),
    [
        (1, {"newton-fisher": 3, "rr-du (0.1.0)": 2, "rr-du": 1}),
        (2, {"newton-fisher (0.1.0)": 2, "newton-fisher": 1, "rr-du": 3}),
        (3, {"newton-fisher": 3, "rr-du": 3}),
        (4, {"newton-fisher": 3, "rr-du": 3}),
        (5, {"newton-fisher": 3, "rr-du": 3}),
    ],
)
def test_results_of_an_algorithm_that_is_gone_are_kept_apart(release, rows, caplog):
    folder = Path("sweeps/protocols")
    assert counts(SweepView.open(folder)) == {"newton-fisher": 2, "rr-du": 2}
    table = run_sweep(sweep_of(release, "protocols", (0, 1, 2)), folder)
    assert {row["protocol"] for row in table.rows} == rows.keys()
    assert counts(SweepView.open(folder)) == rows
    assert ("with another algorithm" in caplog.text) == (release < 3)
    frame = BenchmarkResult.of(folder).to_frame().query("method != 'before'")
    assert dict(zip(frame["method"], frame["runs"], strict=True)) == rows


@pytest.mark.long
@pytest.mark.parametrize("release", [1])
def test_a_sweep_of_the_first_release_keeps_its_solver(release):
    folder = Path("sweeps/protocols")
    stored = set_aside(folder, seed=1)
    run_sweep(sweep_of(release, "protocols", (0, 1)), folder)
    name = next(x for x in stored if stored[x].label == "newton-fisher")
    (now,) = load_outcomes(load_run(folder / "cases" / name))
    assert now.cost.hvps == stored[name].cost.hvps > 0
    assert load_experiment(f"aside-{name}/config.toml").unlearning == (now.protocol,)


@pytest.mark.long
@pytest.mark.parametrize("release", [1])
def test_seeds_that_another_solver_has_added_are_kept_apart(release, monkeypatch):
    folder = Path("sweeps/protocols")
    with monkeypatch.context() as version_0_2_0:
        version_0_2_0.delitem(CHANGED_DEFAULTS[1], "NewtonFisher")
        run_sweep(sweep_of(release, "protocols", (0, 1, 2)), folder)
    run_sweep(sweep_of(release, "protocols", (0, 1, 2, 3)), folder)
    rows = counts(SweepView.open(folder))
    assert (rows["newton-fisher solver=newton"], rows["newton-fisher"]) == (3, 1)


@pytest.mark.long
@pytest.mark.parametrize("release", [2])
def test_joined_sweeps_keep_the_algorithms_apart(release, caplog):
    run_sweep(sweep_of(release, "protocols", (2,)), "new")
    rows = counts(SweepView.join(["sweeps/protocols", "new"]))
    assert (rows["newton-fisher (0.1.0)"], rows["newton-fisher"]) == (2, 1)
    assert "whose solvers and routes differ" in caplog.text


@pytest.mark.long
@pytest.mark.parametrize("release", [4])
def test_further_cases_use_the_algorithms_that_began_the_sweep(release):
    def releases(folder):
        attempts = Path(folder).rglob("attempt.json")
        return {json.loads(place.read_text()).get("algorithms") for place in attempts}

    for seeds in ((0, 1, 2), (0, 1, 2, 3)):  # the first call rewrites the plan
        run_sweep(sweep_of(release, "protocols", seeds), "sweeps/protocols", jobs=1)
    run_sweep(sweep_of(release, "protocols", (0,)), "new", jobs=1)
    assert releases("sweeps/protocols") == {None, release}
    assert releases("new") == {RELEASE}


@pytest.mark.long
def test_a_new_sweep_with_an_incomplete_base_is_not_taken_for_an_old_one():
    base = {**RECORD["BASE"], "data": {"use": "breast-cancer"}}
    base |= {"topology": {"use": "ring"}, "unlearning": [{"use": "retrain"}]}
    for seeds in ((0,), (0, 1)):
        run_sweep(Sweep(base=base, axes={"topology.n": [3]}, seeds=seeds), "new")
    configs = [json.loads(x.read_text()) for x in Path().glob("new/*/*/config.json")]
    assert [config["data"]["statistics"] for config in configs] == ["test", "test"]


# --- defaults -----------------------------------------------------------------------


def unlisted_changes(now):
    """Return the defaults that differ from a release's without a restoring entry."""
    recorded, then, found = json.loads((HERE / "defaults.json").read_text()), {}, set()
    for release in range(1, RELEASE + 1):
        then |= recorded[str(release)]
        for key, value in then.items():
            kind, _, name = key.partition(": ")
            if kind.startswith(("protocols ", "baselines ")):
                kind = unlearners.get(kind.split()[1]).__name__
            restored = release_defaults(kind, release)
            if value != (repr(restored[name]) if name in restored else now.get(key)):
                found.add((release, key))
    return found | {(None, key) for key in now.keys() - then.keys()}


@pytest.mark.long
def test_every_changed_default_is_listed(monkeypatch):
    """List a changed default in ``CHANGED_DEFAULTS``, under the last release with it.

    A new setting must leave the behaviour as it was, or be listed there too. Then add
    it to ``defaults.json`` with ``record.py RELEASE --defaults``.
    """
    now = RECORD["defaults"]()
    assert unlisted_changes(now) == set()
    key = "protocols fine-tune: rounds"
    changed = now | {key: "11", "models mlp: new": "1"}
    expected = {(release, key) for release in range(1, RELEASE + 1)}
    assert unlisted_changes(changed) == {*expected, (None, "models mlp: new")}
    listed = {**CHANGED_DEFAULTS, RELEASE: {"FineTune": {"rounds": 10}}}
    monkeypatch.setattr(settings_serialization, "CHANGED_DEFAULTS", listed)
    assert unlisted_changes(now | {key: "11"}) == set()


@pytest.mark.parametrize("last", CHANGED_DEFAULTS)
def test_every_listed_default_reaches_the_sweeps_of_its_releases_only(last):
    protocols = {unlearners.get(name).__name__: name for name in unlearners.names()}
    for kind, settings in CHANGED_DEFAULTS[last].items():
        registry, _, name = kind.partition(" ")
        section = {"use": protocols.get(kind, name or "ring.edges")}
        tables = {
            "GraphForm": {"topology": section},
            "datasets": {"data": section},
            "partitions": {"data": {"partition": section}},
        }.get(registry, {"unlearning": [section]})
        for setting, value in settings.items():
            text = f"{setting!r}: {value!r}"
            assert text in repr(with_release_defaults(tables, last))
            assert text not in repr(with_release_defaults(tables, last + 1))
