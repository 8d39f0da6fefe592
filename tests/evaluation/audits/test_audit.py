"""Audits: consistent where the claim holds, refuted where it was broken on purpose."""

from dataclasses import replace

import networkx as nx
import numpy as np
import pytest
import torch
from networks import full_batch, l6_data, logistic4
from noise_audit import audit_noise_std
from scipy.stats import norm

from dfl_unlearn import NoisyFineTune
from dfl_unlearn.accounting.gaussian import gaussian_epsilon
from dfl_unlearn.accounting.noise.clip_and_add_noise import GaussianRelease
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.record.plan import RecordPlan
from dfl_unlearn.errors import InvalidArgumentError, ResidualExceedsCapError
from dfl_unlearn.evaluation.audits.audit import (
    AuditResult,
    audit_epsilon,
    expected_epsilon_lower_bound,
)
from dfl_unlearn.evaluation.audits.distinguishers import (
    NAMES,
    AdversaryKnowledge,
    count_distinguisher_errors,
)
from dfl_unlearn.evaluation.audits.epsilon_bounds import (
    epsilon_lower_bound,
    mu_lower_bound,
)
from dfl_unlearn.evaluation.audits.references.replica_runner import (
    map_replicas,
    replica_rng_trees,
)
from dfl_unlearn.models.zoo import models
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.unlearning.protocols.newton.mean_model_variant import MeanModelVariant
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import NewtonFisher
from dfl_unlearn.unlearning.protocols.rr_du.protocol import RrDu

REQUEST = ForgetRequest.samples(peer=1, indices=[0, 1, 2], request_id="r0")
MODEL = NewtonFisher(epsilon=0.5, recovery_rounds=0)
EVERY_PEER = NoisyFineTune(
    rounds=0, radius=1.0, reference="retrained", noise_placement="every_peer"
)
OWN = NewtonFisher(
    epsilon=0.5,
    noise_placement="broadcast_correction",
    scope="release",
    residual_cap=1.0,
    recovery_rounds=0,
)


@pytest.fixture(scope="module")
def run():
    ring6 = Topology.from_graph(nx.cycle_graph(6), name="ring6")
    plan = RecordPlan(parts=frozenset({"training_residual"}))
    config = full_batch(rounds=40, rate=0.3, record=plan)
    return simulate(ring6, l6_data(), logistic4(), config)


def small(run, protocol, **options):
    return audit_epsilon(
        run, REQUEST, protocol, replicas=80, noise_check=False, **options
    )


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize(
    "protocol", [MODEL, RrDu(epsilon=0.5, hops=4, public_radius=1.0)]
)
def test_a_claim_that_holds_is_consistent(run, protocol):
    audit = small(run, protocol)
    assert audit.verdict == "consistent"
    assert audit.epsilon_lower <= 0.5 < audit.ceiling
    assert [c.verdict for c in audit.negative_controls] == ["refuted", "refuted"]
    assert audit.evaluated == (40, 40)
    assert audit.comparisons == len(NAMES)
    assert 0 < audit.shift_measured <= audit.claim.sensitivity
    assert audit.seeds[0] == "audit/0/unlearned"
    assert AuditResult.from_json(audit.to_json()) == audit


@pytest.mark.long
def test_the_same_audit_gives_the_same_counts(run):
    first, again = (small(run, MODEL) for _ in range(2))
    assert first.to_json() == again.to_json()
    other = simulate(run.topology, run.data, run.model, replace(run.config, seed=1))
    assert small(other, MODEL).to_json() != first.to_json()


@pytest.mark.long
def test_an_audit_without_controls_has_the_same_counts_and_says_so(run):
    full, bare = small(run, MODEL), small(run, MODEL, controls=False)
    assert (bare.threshold, bare.false_positives, bare.false_negatives) == (
        full.threshold,
        full.false_positives,
        full.false_negatives,
    )
    assert (bare.negative_controls, bare.shift_measured) == ((), None)
    assert "negative control: not run" in str(bare)


@pytest.mark.long
def test_a_correction_left_out_is_refuted(run, monkeypatch):
    right = MeanModelVariant.correct

    def broken(protocol, run, kept, *rest):
        found = right(protocol, run, kept, *rest)
        mean = run.state.mean()
        return replace(found, rows=mean.expand_as(found.rows), distance=0.0)

    monkeypatch.setattr(MeanModelVariant, "correct", broken)
    audit = small(run, MODEL)
    assert audit.verdict == "refuted"
    assert audit.epsilon_lower > 0.5
    assert audit.shift_holds is False
    assert "REFUTED" in str(audit)


@pytest.mark.long
def test_a_forget_set_off_by_one_is_refuted(run, monkeypatch):
    right = PeerData.without

    def shifted(data, request):
        rows = tuple(row + 1 for row in request.items[0])
        return right(data, replace(request, items=(rows,)))

    monkeypatch.setattr(PeerData, "without", shifted)
    assert small(run, MODEL).epsilon_lower > 0.5


@pytest.mark.long
def test_release_of_one_peer_is_refuted_by_the_worst_peer(run, monkeypatch):
    right = MeanModelVariant.correct

    def broken(protocol, run, kept, *rest):
        found = right(protocol, run, kept, *rest)
        rows = found.models.clone()
        rows[4] += 100.0
        return replace(found, models=rows)

    monkeypatch.setattr(MeanModelVariant, "correct", broken)
    audit = small(run, OWN)
    assert audit.verdict == "refuted"
    assert audit.epsilon_lower > 0.5


@pytest.mark.long
def test_less_noise_is_refuted_by_measuring_it(monkeypatch):
    right = GaussianRelease.__call__

    def half(self, value, **rest):
        return right(replace(self, noise_std=self.noise_std / 2), value, **rest)

    wide = tall()
    assert audit_noise_std(wide, REQUEST, MODEL).verdict == "consistent"
    monkeypatch.setattr(GaussianRelease, "__call__", half)
    found = audit_noise_std(wide, REQUEST, MODEL)
    assert found.verdict == "refuted"
    assert found.noise_std_measured == pytest.approx(found.claim.noise_std / 2, 0.03)


@pytest.mark.long
@pytest.mark.parametrize(
    ("protocol", "flaw"),
    [
        (EVERY_PEER, "two peers' noises correlate"),
        (MODEL, "noises of two releases correlate"),
    ],
)
def test_noise_that_is_drawn_once_for_two_is_found(run, monkeypatch, protocol, flaw):
    assert audit_noise_std(run, REQUEST, protocol, replicas=60).noise_flaws == ()
    right = GaussianRelease.__call__

    def reused(self, value, *, rng, **rest):
        class Same(type(rng)):
            def normal(self, shape, purpose, **key):
                return super().normal(shape[-1:], purpose).expand(shape)

        return right(self, value, rng=Same(rng.seed), **rest)

    monkeypatch.setattr(GaussianRelease, "__call__", reused)
    found = audit_noise_std(run, REQUEST, protocol, replicas=60)
    assert any(flaw in text for text in found.noise_flaws)
    assert found.verdict == "refuted"
    assert flaw in str(found)
    assert AuditResult.from_json(found.to_json()) == found


@pytest.mark.long
def test_a_claim_above_the_ceiling_is_never_called_consistent(run):
    audit = small(run, replace(MODEL, epsilon=10.0))
    assert audit.verdict == "powerless"
    assert "audit powerless: ceiling 1.67 < claimed 2" in str(audit)


@pytest.mark.long
def test_a_guesser_without_skill_makes_the_audit_invalid(run, monkeypatch):
    monkeypatch.setattr(
        "dfl_unlearn.evaluation.audits.distinguishers._SCORES",
        {"projection": lambda *_: lambda values: np.zeros(len(values))},
    )
    assert small(run, MODEL, statistic="projection").verdict == "invalid"


def test_a_refused_replica_stops_the_audit(run):
    tight = replace(OWN, residual_cap=0.05)
    with pytest.raises(ResidualExceedsCapError):
        small(run, tight)

    def act(rows, tree):
        if tree.seed.endswith("/1"):
            raise ResidualExceedsCapError("residual_cap: too far")
        return rows

    with pytest.raises(
        ResidualExceedsCapError,
        match=r"replica 1 \(audit/0/unlearned/1\): residual_cap: too far; a rejection",
    ):
        map_replicas(
            "x", act, torch.zeros(3, 2, 2), replica_rng_trees(run, "unlearned", 3)
        )


def test_wrong_arguments_are_named(run):
    with pytest.raises(InvalidArgumentError, match="replicas"):
        audit_epsilon(run, REQUEST, MODEL, replicas=10)
    with pytest.raises(InvalidArgumentError, match="statistic"):
        audit_epsilon(run, REQUEST, MODEL, statistic="vibes")
    with pytest.raises(InvalidArgumentError, match="gamma"):
        audit_epsilon(run, REQUEST, MODEL, gamma=0.0)


def gaussians(shift, count, size=6, seed=0):
    """Releases of two worlds that differ by ``shift`` along one direction."""
    rng = np.random.default_rng(seed)
    draws = rng.standard_normal((2, count, 1, size))
    draws[1, :, 0, 0] += shift
    return torch.from_numpy(draws[0]), torch.from_numpy(draws[1])


def known(size=6):
    zero = torch.zeros(1, size, dtype=torch.float64)
    along = zero.clone()
    along[0, 0] = 1
    return AdversaryKnowledge(
        model=models.build("linear", input_shape=(size,), num_classes=0, bias=False),
        inputs=along,
        labels=torch.ones(1, dtype=torch.float64),
        target=zero,
        correction=along,
        single=False,
    )


@pytest.mark.statistical
@pytest.mark.parametrize("name", NAMES)
def test_scores_prove_much_of_a_known_gaussian_and_never_too_much(name):
    reference, unlearned = gaussians(3.0, 4000)
    (count,) = count_distinguisher_errors(
        known(),
        reference,
        unlearned,
        fitted=(2000, 2000),
        names=(name,),
        delta=1e-5,
        gamma=1e-3,
    )
    bound = epsilon_lower_bound(
        count.errors[0], 2000, count.errors[1], 2000, 1e-5, 1e-3
    )
    # The best threshold proves 4.2 at this size; the distance knows no direction, and
    # the squared loss takes one world's far side for the other.
    least = {"projection": 3.8, "residual": 3.8, "distance": 1.5, "loss": 1.0}[name]
    assert least < bound < gaussian_epsilon(3.0, 1e-5)


@pytest.mark.statistical
def test_the_bound_on_mu_is_close_and_exceeds_mu_as_rarely_as_gamma_allows():
    # 200 audits of mu = 1 at gamma = 0.2. More than 60 above it have probability below
    # 0.001; the estimate without confidence limits is above it half of the time.
    bounds, estimates = [], []
    for seed in range(200):
        (count,) = count_distinguisher_errors(
            known(),
            *gaussians(1.0, 1000, seed=seed),
            fitted=(500, 500),
            names=("projection",),
            delta=1e-5,
            gamma=0.2,
            gaussian=True,
        )
        wrong, missed = count.errors
        bounds.append(mu_lower_bound(wrong, 500, missed, 500, 0.2))
        estimates.append(-norm.ppf(wrong / 500) - norm.ppf(missed / 500))
    assert sum(bound > 1 for bound in bounds) <= 60 < sum(e > 1 for e in estimates)
    assert np.median(bounds) > 0.75


def test_the_expected_bound_allows_for_bad_luck():
    # About the mean bound at the best threshold: 1,000 a world, gamma = .05.
    for shift, expected in ((1, 1.445), (2, 3.244), (3, 4.559)):
        bound = expected_epsilon_lower_bound(shift, 1000, 1e-5, 0.05)
        assert 0.6 * expected < bound < expected


def tall(retained=40, canaries=40, size=60):
    """Ridge regression with more directions than rows cover."""
    rng = np.random.default_rng(3)
    parts = []
    for rows in (retained, canaries, retained):
        x = 0.1 * rng.standard_normal((rows, size))
        x[:, 20:] = 0.0
        parts.append((torch.from_numpy(x), torch.from_numpy(x[:, 0] * 10)))
    data = PeerData.from_tensors(parts, test=parts[0])
    model = models.build(
        "linear", input_shape=(size,), num_classes=0, l2=0.2, bias=False
    )
    path3 = Topology.from_graph(nx.path_graph(3), name="path3")
    return simulate(path3, data, model, full_batch(rounds=150, rate=0.5))


RIGHT = MeanModelVariant.correct


@pytest.mark.slow
def test_the_defaults_measure_noise_too(run):
    audit = audit_epsilon(run, REQUEST, "newton-fisher", replicas=400)
    assert audit.verdict == "consistent"
    assert audit.noise_holds
    assert audit.noise_samples >= 6100
