"""A request is scored on the backdoor whose samples it removes, or on none."""

from functools import cache

import numpy as np
import pytest

import dfl_unlearn as dfl
from dfl_unlearn.errors import MissingInputError

CLEAN = dfl.PeerData.load("digits", peers=5)
FIRST = {"trigger": dfl.Trigger(size=2), "target": 3}
SECOND = {"trigger": dfl.Trigger(size=2, corner="top-left"), "target": 5}


def planted(*backdoors, clean=CLEAN):
    data, requests = clean, []
    for seed, (peer, backdoor) in enumerate(backdoors):
        data, request = dfl.backdoored(
            data, fraction=0.5, peer=peer, seed=seed, **backdoor
        )
        requests.append(request)
    return data, requests


@cache
def with_two_backdoors():
    data, requests = planted((1, FIRST), (4, SECOND))
    return dfl.simulate("ring", data, "logistic", rounds=80), requests


def counted_success(run, backdoor, peer):
    images = CLEAN.test.inputs[CLEAN.test.labels != backdoor["target"]]
    logits = run.module(peer)(backdoor["trigger"].apply(images))
    return float((logits.argmax(1) == backdoor["target"]).double().mean())


def success(outcome, world):
    view = dfl.EvaluationView.of(outcome).at(world)
    return dfl.metrics.get("attack-success")(view).tolist()


@pytest.mark.parametrize("k", [0, 1])
def test_each_request_is_scored_on_its_own_backdoor(k):
    run, requests = with_two_backdoors()
    own, other = (FIRST, SECOND)[k], (SECOND, FIRST)[k]
    outcome = dfl.unlearn(run, requests[k], "retrain")
    for world, source in (("before", run), ("after", outcome.as_run())):
        counted = [counted_success(source, own, peer) for peer in range(5)]
        assert success(outcome, world) == pytest.approx(counted)
    assert np.mean(counted) < 0.05 < 0.3 < counted_success(source, other, 0)
    line = next(x for x in str(outcome).splitlines() if x.startswith("attack success"))
    assert f"{np.mean(counted):.4f}, before" in line


def test_the_recovery_curve_follows_the_same_backdoor():
    run, requests = with_two_backdoors()
    curve = dfl.unlearn(run, requests[0], "short-retrain").recovery
    assert curve.attack_success[-1] < 0.1


@pytest.mark.parametrize(
    ("request_", "removed"),
    [
        (dfl.ForgetRequest.poisoned(), "several"),
        (dfl.ForgetRequest.whole_peer(2), "none"),
    ],
)
def test_an_ambiguous_request_gets_a_note_and_no_number(request_, removed):
    run, _ = with_two_backdoors()
    why = f"2 backdoors, and the request removes samples of {removed}"
    comparison = dfl.compare(run, request_, ["fine-tune"])
    assert why in " ".join(str(comparison).split())
    assert "attack-success" not in comparison.to_frame()
    outcome = dfl.unlearn(run, request_, "fine-tune")
    assert why in " ".join(str(outcome).split())
    assert np.isnan(outcome.recovery.attack_success).all()
    with pytest.raises(MissingInputError, match=why):
        dfl.evaluate(outcome, ["attack-success"])


def test_peers_with_one_trigger_form_one_backdoor():
    data, _ = planted((1, FIRST), (4, FIRST))
    assert data.backdoor.several == ()
    data, requests = planted((1, FIRST), (2, SECOND), (4, FIRST))
    run = dfl.simulate("ring", data, "logistic", rounds=20)
    outcome = dfl.unlearn(run, [requests[0], requests[2]], "fine-tune", coalesce=True)
    assert success(outcome, "before")[3] == pytest.approx(
        counted_success(run, FIRST, 3)
    )


def test_samples_with_two_triggers_do_not_make_a_request_ambiguous():
    data, requests = planted((1, FIRST), (1, SECOND))
    assert set(requests[0].items[0]) & set(requests[1].items[0])
    run = dfl.simulate("ring", data, "logistic", rounds=20)
    for request, backdoor in zip(requests, (FIRST, SECOND), strict=True):
        before = success(dfl.unlearn(run, request, "fine-tune"), "before")
        assert before[1] == pytest.approx(counted_success(run, backdoor, 1))


def test_features_are_extracted_for_each_trigger():
    def images(batch):
        return batch.inputs.reshape(-1, 8, 8), batch.labels

    parts = [images(CLEAN.local(peer)) for peer in range(5)]
    clean = dfl.PeerData.from_tensors(parts, test=images(CLEAN.test))
    data, requests = planted((1, FIRST), (4, SECOND), clean=clean)
    features = data.with_features("random-conv", width=90, progress=False, cache=False)
    run = dfl.simulate("ring", features, "ridge-head")
    for request in requests:
        outcome = dfl.unlearn(run, request, "retrain")
        assert success(outcome, "after")[0] < 0.2 < 0.6 < success(outcome, "before")[0]
