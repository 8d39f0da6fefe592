"""A protocol from outside the package is audited once its reference is registered."""

from dataclasses import dataclass

import pytest
import torch
from noise_audit import audit_noise_std

from dfl_unlearn import (
    AtPeer,
    Cost,
    ForgetRequest,
    LocalSteps,
    NoisyFineTune,
    Outcome,
    OutputPerturbation,
    PeerData,
    PeerState,
    SimulationConfig,
    audit_epsilon,
    audits,
    protocols,
    simulate,
    zoo,
)
from dfl_unlearn.accounting.certificate import certify
from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.accounting.noise.clip_and_add_noise import GaussianRelease
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedRequestError
from dfl_unlearn.unlearning.contracts import unlearners
from dfl_unlearn.unlearning.support import support_of

REQUEST = ForgetRequest.samples(0, [0])
SIZE = 100


@dataclass(frozen=True, kw_only=True)
class ClipAndNoise:
    """Clip the mean model to ``radius``; the certificate is true for at most 1."""

    radius: float = 1.0

    def unlearn(self, run, request, rng):
        mean = run.state.mean()
        noise_std = gaussian_noise_std(10.0, 1e-5, 1.0)
        noised = GaussianRelease(sensitivity=1.0, noise_std=noise_std)(
            mean * self.radius / max(self.radius, float(mean.norm())) * (1 - 1e-9),
            ledger=run.ledger,
            request_id=request.request_id,
            owner="peer:0",
            observers=("public",),
            rng=rng,
        )
        run.ledger.commit(request.request_id)
        certificate = certify(
            method="clip-and-noise",
            request_id=request.request_id,
            group_size=None,
            scope="joint",
            epsilon=10.0,
            delta=1e-5,
            sensitivity=1.0,
            bound="capped",
            noise_std=noise_std,
            accountant="exact_gaussian",
            assumptions=run.conditions(request),
            observers=("public",),
        )
        return Outcome(
            run=run,
            request=request,
            protocol=self,
            state=PeerState(params=noised.repeat(run.data.n, 1), round=run.state.round),
            certificate=certificate,
            cost=Cost(),
            ledger=run.ledger,
            messages=run.transport().log,
        )


def origin(run, data):
    return torch.zeros(run.model.size)


def clip_and_noise_audit(setting, protocol):
    return OutputPerturbation(setting, protocol, target=origin)


def one_informative_sample(features):
    inputs = torch.zeros(2, 2, features, dtype=torch.float64)
    inputs[0, 0, 0] = 1
    parts = [(x, 100 * x[:, 0]) for x in inputs]
    data = PeerData.from_tensors(parts, test=parts[0])
    model = zoo.build("linear", input_shape=(features,), l2=1.0, bias=False)
    local = LocalSteps(batch_size=None, learning_rate=0.5)
    config = SimulationConfig.plain(rounds=20, local=local, dtype="float64")
    return simulate("complete", data, model, config)


@pytest.fixture(scope="module")
def run():
    return one_informative_sample(1)


@pytest.fixture
def registered(monkeypatch):
    """Register the protocol, and restore the registries afterwards."""
    monkeypatch.setattr("dfl_unlearn.registry.ADDED_NAMES", set())
    for registry in (protocols, audits):
        registry.names()
        monkeypatch.setattr(registry, "_entries", dict(registry._entries))
        monkeypatch.setattr(registry, "_names", {})
    protocols.register("clip-and-noise")(ClipAndNoise)


@pytest.mark.long
@pytest.mark.statistical
@pytest.mark.usefixtures("registered")
def test_a_custom_protocol_is_audited_and_refuted_if_it_exceeds_its_bound(
    run,
):
    # Confidence 99 %. The second protocol shifts 1.5 times as far as its noise covers.
    audits.register("clip-and-noise")(clip_and_noise_audit)
    options = {"replicas": 800, "gamma": 0.01, "noise_check": False}
    audit = audit_epsilon(run, REQUEST, "clip-and-noise", **options)
    assert audit.verdict == "consistent"
    assert 0.65 * audit.claim.mu < audit.mu_lower < audit.claim.mu
    assert audit.shift_measured == pytest.approx(1.0)
    broken = audit_epsilon(run, REQUEST, ClipAndNoise(radius=1.5), **options)
    assert broken.mu_lower > broken.claim.mu
    assert broken.epsilon_lower < broken.claim.epsilon
    assert broken.verdict == "refuted"


@pytest.mark.long
@pytest.mark.usefixtures("registered")
@pytest.mark.parametrize(
    ("shared_noise", "verdict"), [(True, "consistent"), (False, "refuted")]
)
def test_the_noise_of_a_custom_protocol_is_compared_with_its_reference(
    shared_noise, verdict
):
    @audits.register("clip-and-noise")
    def reference(setting, protocol):
        return OutputPerturbation(setting, protocol, shared_noise=shared_noise)

    audit = audit_noise_std(one_informative_sample(SIZE), REQUEST, ClipAndNoise())
    assert audit.noise_holds
    assert bool(audit.noise_flaws) != shared_noise
    assert audit.verdict == verdict


@pytest.mark.usefixtures("registered")
def test_a_protocol_without_an_entry_is_told_how_to_add_one(run):
    with pytest.raises(UnsupportedRequestError, match=r"@audits\.register\(name\)"):
        audit_epsilon(run, REQUEST, ClipAndNoise())


@pytest.mark.usefixtures("registered")
def test_a_target_of_the_wrong_shape_is_rejected(run):
    @audits.register("clip-and-noise")
    def reference(setting, protocol):
        return OutputPerturbation(setting, protocol, target=lambda *_: torch.zeros(3))

    with pytest.raises(InvalidArgumentError, match=r"target: .*\(2, 1\), got \(3,\)"):
        audit_epsilon(run, REQUEST, ClipAndNoise())


def test_an_unregistered_subclass_has_the_audit_of_its_base_class(run):
    class Subclass(NoisyFineTune):
        pass

    first, second = (
        audit_epsilon(run, REQUEST, protocol(rounds=0), replicas=40, noise_check=False)
        for protocol in (Subclass, NoisyFineTune)
    )
    assert first == second


@pytest.mark.parametrize(
    ("protocol", "remedy"),
    [
        ("lamri2026", "audits exist for"),
        (AtPeer(method="fine-tune"), "use the method r2d"),
    ],
)
def test_a_variant_without_an_audit_is_rejected(run, protocol, remedy):
    with pytest.raises(UnsupportedRequestError, match=remedy):
        audit_epsilon(run, REQUEST, protocol)


def test_every_protocol_that_can_certify_has_an_entry():
    certifying = {
        name
        for name in unlearners
        if (entry := unlearners.get(name)).__module__.startswith("dfl_unlearn.")
        and (support_of(entry()).claim == "certified" or name == "at-peer")
    }
    versions = {"wu2026", "own-models"}  # subclasses, which the base's entry audits
    assert certifying - versions == {name for name in audits if name in unlearners}
