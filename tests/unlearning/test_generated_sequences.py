"""Every guarantee stays true after generated sequences of events; see tests/sequences.

``pytest -m slow -rP`` on this file prints the counts of sequences and claims.
"""

import random
import warnings
from dataclasses import replace

import pytest
from sequences.checks import Checker
from sequences.custom_protocols import CUSTOM, register
from sequences.enumeration import sequences
from sequences.events import STEPS, requests
from sequences.sampling import check_a_sample, share_of
from sequences.settings import REQUESTS, SETTINGS
from sequences.table import FIRST_HELD_OUT, covered_test_rows
from sequences.worlds import Player, World

from dfl_unlearn.models.curvature import subsampled_newton
from dfl_unlearn.simulation import trained_run
from dfl_unlearn.simulation.after_requests import later_retraining
from dfl_unlearn.simulation.after_requests.light_cone import light_cone_peer_mask
from dfl_unlearn.unlearning import attempt, charges
from dfl_unlearn.unlearning.contracts import methods, unlearners
from dfl_unlearn.unlearning.protocols import fast_retrain
from dfl_unlearn.unlearning.protocols.rr_du import walk_hyperparameters
from dfl_unlearn.unlearning.protocols.summed_steps import plan
from dfl_unlearn.unlearning.requests import residual_influence
from dfl_unlearn.unlearning.support import support_of

SLOW = pytest.mark.slow
RETRAININGS = ("retrain", "short-retrain", "fast-retrain")


@pytest.fixture(autouse=True)
def tiny_trainings_may_warn():
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        yield


@pytest.fixture(autouse=True)
def custom_protocols_take_part(monkeypatch):
    register(monkeypatch)


def plain(family):
    return next(each for each in requests() if each.family == family and each.plain)


@pytest.mark.slow
@pytest.mark.parametrize("setting", SETTINGS)
def test_all_sequences(setting, tmp_path):
    """Check a sample, unless ``DFL_UNLEARN_SEQUENCES`` is ``all``."""
    checker = Checker(Player(setting, tmp_path))
    missing = check_a_sample(checker, accepted=100, claims=60)
    print(setting, dict(checker.counts), "never accepted:", missing)  # noqa: T201
    assert not missing or setting != "mini-batches"
    assert checker.faults == []
    assert checker.counts["accepted"] > 100
    assert checker.counts["claims"] > 30  # with an unreached peer, few claim anything


def test_the_samples_of_all_settings_hold_every_request():
    assert {each for name in SETTINGS for each in share_of(name)} == {*requests()}


@pytest.mark.matrix(
    cover=(), also=["batch normalization", "private, contracting", "departed owner"]
)
@pytest.mark.long
@pytest.mark.parametrize("setting", SETTINGS)
def test_a_seeded_part_of_the_sequences(setting, tmp_path):
    checker, draws = Checker(Player(setting, tmp_path)), random.Random(setting)
    claiming = [each for each in requests() if support_of(each.protocol).claim]
    alone = [each for each in requests() if each.plain] + draws.sample(claiming, 15)
    longer = sequences(checker, [*SETTINGS].index(setting), alone)
    longer = [sequence for sequence in longer if sequence[0] in claiming]
    drawn = draws.sample(longer, min(len(longer), 60))
    for sequence in drawn:
        checker.check(sequence)
    # With an unreached peer, most certificates are pending and claim nothing.
    for sequence in longer:
        if checker.counts["claims"] <= 20 and sequence not in drawn:
            checker.check(sequence)
    assert checker.faults == []
    assert checker.counts["claims"] > 20


@pytest.mark.matrix(cover=())
@pytest.mark.parametrize("setting", ["table", "random filters", "mini-batches"])
def test_a_class_is_forgotten_at_a_peer_that_joined(setting, tmp_path):
    player = Player(setting, tmp_path)
    inputs = player.after(("join",)).run.data.store.inputs
    others = player.after(("join",), World(changed=(3, 27))).run.data.store.inputs
    assert (inputs != others).any(dim=1).nonzero().flatten().tolist() == [3, 27]
    checker = Checker(player)
    for family in RETRAININGS:
        assert checker.check(("join", replace(plain(family), kind="class")))
    assert checker.faults == []
    assert checker.counts["claims"] == 3


@pytest.mark.long
def test_a_generator_is_retrained_exactly_after_steering_and_other_events(tmp_path):
    checker = Checker(Player("image generator", tmp_path))
    salun = next(
        x for x in requests() if (x.options, x.kind) == ("named salun", "class")
    )
    last = replace(plain("retrain"), kind="class")
    for step in ("train", "join", "erase", "reload"):
        assert checker.check((salun, step, last))
    assert checker.check((salun, replace(plain("fast-retrain"), kind="peer")))
    assert checker.faults == []
    assert checker.counts["claims"] >= 5


def test_a_world_changes_the_held_out_rows_that_a_request_covers(tmp_path):
    player = Player("table", tmp_path)
    outcome = player.after((replace(plain("retrain"), kind="class"),)).outcome
    covered = covered_test_rows(outcome)
    assert sorted(covered) == [FIRST_HELD_OUT + row for row in range(0, 24, 3)]
    twin = player.after((), World(changed=tuple(covered)))
    assert not twin.models.equal(player.after(()).models)


def with_a_table_and_faults(setting, place):
    """Check retraining, alone and after a request whose rows are in the statistics."""
    checker = Checker(Player(setting, place))
    for family in RETRAININGS:
        for kind in ("samples", "peer", "samples of one owner"):
            checker.check((replace(plain(family), kind=kind),))
    later = replace(plain("retrain"), kind="samples of one owner")
    for family in ("retrain", "fine-tune"):
        for kind in ("samples", "peer"):
            checker.check((replace(plain(family), kind=kind), later, later))
    return checker


@pytest.mark.long
@pytest.mark.parametrize("setting", [x for x in SETTINGS if x.startswith("table, ")])
def test_what_a_table_shares_keeps_guarantees_true_under_faults(setting, tmp_path):
    checker = with_a_table_and_faults(setting, tmp_path)
    assert checker.faults == []
    assert checker.counts["claims"] >= 10


@pytest.mark.long
def test_statistics_at_a_peer_that_no_message_reached_are_found(tmp_path, monkeypatch):
    monkeypatch.setattr(
        residual_influence,
        "reached_by_messages_alone",
        lambda run, request: light_cone_peer_mask(run, request.peers),
    )
    checker = Checker(Player("table, unreached peer", tmp_path))
    checker.check((replace(plain("retrain"), kind="peer"),))
    assert [fault for fault, _ in checker.faults] == [
        "exact, but the models depend on the forget set"
    ]


@pytest.mark.long
def test_a_receipt_that_ignores_the_default_rate_is_found(tmp_path, monkeypatch):
    monkeypatch.setattr(later_retraining, "kept_by_retraining", lambda run, past: ())
    checker = Checker(Player("table, default rate", tmp_path))
    later = replace(plain("retrain"), kind="samples of one owner")
    checker.check((replace(plain("retrain"), kind="peer"), later))
    assert [fault for fault, _ in checker.faults] == [
        "covered by retraining that is exact, but the models depend on the forget set"
    ]


def took_laps(outcome):
    return any("took laps" in note for note in outcome.notes)


def summed(outcome):
    return any(m.kind == "summed step" for m in outcome.messages)


def subsampled(outcome):
    return any(m.kind == "subsampled curvature product" for m in outcome.messages)


@pytest.mark.matrix(cover=["ran"])
@pytest.mark.long
@pytest.mark.parametrize(
    ("family", "setting", "ran"),
    [
        pytest.param("rr-du", "mini-batches", took_laps, marks=SLOW),
        pytest.param("rr-du", "lost messages", took_laps, marks=SLOW),
        ("rr-du", "batch normalization", took_laps),
        pytest.param("rr-du", "class weights", took_laps, marks=SLOW),
        pytest.param("fast-retrain", "neural network", took_laps, marks=SLOW),
        pytest.param("fast-retrain", "mini-batches", subsampled, marks=SLOW),
        ("fast-retrain", "batch normalization", summed),
        pytest.param("fast-retrain", "class weights", summed, marks=SLOW),
        ("fast-retrain", "dropout", summed),
        ("newton-fisher", "mini-batches", subsampled),
        pytest.param("newton-fisher", "lost messages", subsampled, marks=SLOW),
    ],
)
def test_the_algorithms_for_large_runs_keep_guarantees_true(
    family, setting, ran, tmp_path, monkeypatch
):
    for name in ("_AFFORDABLE_HOPS", "_LEAST_LAP_HOPS"):
        monkeypatch.setattr(walk_hyperparameters, name, 0)
    for name in ("LEAST_ROWS", "LEAST_INPUTS"):
        monkeypatch.setattr(subsampled_newton, name, 0)
    monkeypatch.setattr(
        fast_retrain,
        "default_solver",
        lambda run: ("summed" if ran is summed else "token", ""),
    )
    monkeypatch.setattr(plan, "least_steps", lambda *_: 3)
    monkeypatch.setattr(plan, "_LEAST_BATCH", 12)
    checker = Checker(Player(setting, tmp_path))
    default = replace(
        plain(family), options="default", protocol=unlearners.build(family)
    )
    others = [replace(default, kind=kind) for kind in REQUESTS]
    others += map(plain, ("retrain", "fine-tune", "newton-fisher"))
    longer = [(default, name, default) for name in STEPS]
    for other in others:
        longer += [(default, other), (other, default)]
    ending = [each for each in longer if checker.check(each) and each[-1] == default]
    assert checker.faults == []
    assert checker.counts["claims"] > 40
    assert len(ending) > 12
    assert all(ran(checker.player.after(each).outcome) for each in ending)


def test_every_registered_protocol_and_claiming_method_takes_part():
    def own(registry):
        modules = {name: registry.get(name).__module__ for name in registry}
        return {
            n for n, at in modules.items() if at.startswith("dfl_unlearn.unlearning")
        }

    claiming = {name for name in own(methods) if hasattr(methods.get(name), "claim")}
    expected = own(unlearners) | {f"at-peer.{name}" for name in claiming}
    expected.add("at-peer.mean_delta")
    assert {each.family for each in requests()} == expected | set(CUSTOM)
    assert all(
        each.family in CUSTOM or support_of(each.protocol).reads for each in requests()
    )


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize("setting", ["full batches", "private, clipped hard"])
def test_protocols_on_the_context_keep_guarantees_true(setting, tmp_path):
    checker = Checker(Player(setting, tmp_path))
    secret = next(r for r in requests() if r.options == "state_policy=secret_state")
    for first in (secret, plain("clip-and-train")):
        for later in (*map(plain, CUSTOM), "commit"):
            assert checker.check((first, later))
            claim = checker.player.after((first, later)).run.certificates[0]
            assert claim.status == "certified"
    for name in CUSTOM:
        assert checker.check((plain(name),))
    assert checker.faults == []


def test_a_certificate_that_is_never_lowered_is_found(tmp_path, monkeypatch):
    monkeypatch.setattr(
        trained_run, "current_certificates", lambda events, issued, peers: issued
    )
    checker = Checker(Player("full batches", tmp_path))
    for name in STEPS:
        checker.check((plain("newton-fisher"), name))
    assert checker.faults == [
        (
            "certified, but the models depend on the forget set",
            "newton-fisher() of samples > restore the first models",
        )
    ]


def test_a_ledger_that_misses_a_release_is_found(tmp_path, monkeypatch):
    for module in attempt, charges:
        monkeypatch.setattr(module, "charge_samples_read", lambda *arguments: None)
    checker = Checker(Player("private, clipped hard", tmp_path))
    checker.check((plain("fed-quit"),))
    assert [fault for fault, _ in checker.faults] == [
        "the summary and the ledger disagree",
        "the ledger bounds a sample that was read without noise",
    ]
