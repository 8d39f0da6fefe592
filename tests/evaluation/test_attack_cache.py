"""Attacks are fitted once for equal inputs, and again for any other."""

from dataclasses import replace

import numpy as np
import pytest
from scipy import optimize

from dfl_unlearn import ForgetRequest, PeerData, evaluate, simulate, unlearn
from dfl_unlearn.evaluation.attack_cache import AttackCache, fitted_attacks
from dfl_unlearn.evaluation.metrics import representation_attack

ATTACKS = ("mia-entropy", "mia-confidence", "mia-population-auc", "mia-update")


def test_the_key_covers_name_values_shapes_and_dtypes():
    cache, fits = AttackCache(2**20), []

    def fit(*arrays):
        fits.append(arrays)
        return float(len(fits))

    zeros = np.zeros(4)
    calls = [
        ("a", zeros),
        ("b", zeros),
        ("a", np.array([0, 0, 0, 1.0])),
        ("a", zeros.reshape(2, 2)),
        ("a", zeros.astype(np.int64)),
        ("a", zeros[:1], zeros[1:]),
        ("a", zeros[:3], zeros[3:]),
    ]
    for _ in range(2):
        results = [cache.get(name, fit, *arrays) for name, *arrays in calls]
        assert results == [1, 2, 3, 4, 5, 6, 7]


def test_the_least_recently_used_result_is_dropped():
    cache, fits = AttackCache(20_000), []

    def fit(x):
        fits.append(int(x))
        return np.zeros(1000)

    for k in (0, 1, 0, 2, 0, 1):
        cache.get("a", fit, np.array(k))
    assert fits == [0, 1, 2, 1]


@pytest.fixture(scope="module")
def outcomes():
    run = simulate("ring", PeerData.load("digits", peers=4), "logistic", rounds=3)
    request = ForgetRequest.samples(peer=1, fraction=0.3)
    equal = unlearn(run, request, "one-shot-newton", reference=True)
    other_draws = replace(request, request_id="other")
    return equal, unlearn(run, other_draws, "fine-tune", reference=equal.reference)


@pytest.mark.long
def test_equal_peers_and_shared_models_are_fitted_once(outcomes, monkeypatch):
    fit, fits = optimize.minimize, []
    monkeypatch.setattr(
        optimize, "minimize", lambda *a, **k: fits.append(1) or fit(*a, **k)
    )
    fitted_attacks.clear()
    evaluate(outcomes[0], "mia-entropy")
    assert len(fits) == 4 + 1 + 4
    evaluate(outcomes[1], "mia-entropy")
    assert len(fits) == 9 + 4


@pytest.mark.long
def test_values_do_not_depend_on_what_was_evaluated_earlier(outcomes, monkeypatch):
    cached = [evaluate(outcome, ATTACKS).rows for outcome in outcomes]
    monkeypatch.setattr(fitted_attacks, "get", lambda _, fit, *inputs: fit(*inputs))
    assert cached == [evaluate(outcome, ATTACKS).rows for outcome in outcomes]


def test_the_representation_attack_predicts_as_its_network_does(monkeypatch):
    from sklearn.neural_network import MLPClassifier

    fit, networks = MLPClassifier.fit, []
    monkeypatch.setattr(
        MLPClassifier, "fit", lambda *a: networks.append(a[0]) or fit(*a)
    )
    monkeypatch.setattr(representation_attack, "SAMPLES", 1000)
    fitted_attacks.clear()
    members, others, rows = np.random.default_rng(0).normal(3, 2, (3, 100, 5))
    both = np.concatenate([members, others])
    for _ in range(2):
        attack = representation_attack._fit_membership_classifier(
            members, others, np.random.default_rng(1)
        )
    (network,) = networks
    expected = network.predict((rows - both.mean(0)) / both.std(0))
    assert 0 < expected.mean() < 1
    assert attack(rows).tolist() == expected.tolist()
