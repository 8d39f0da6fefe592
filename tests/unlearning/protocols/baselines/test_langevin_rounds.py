"""Further private rounds lower epsilon, where training is proven to contract."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from worlds import REQUEST, trained

from dfl_unlearn import ForgetRequest, PeerData, SimulationConfig, simulate, unlearn
from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.engine.trainers.dp_gossip import DpGossip
from dfl_unlearn.errors import SensitivityUnprovenError
from dfl_unlearn.evaluation.audits.references.experiment_interface import ZeroNoiseTree
from dfl_unlearn.models.zoo import linear, mlp
from dfl_unlearn.unlearning.protocols.baselines.dp_gossip import DpGossipBaseline
from dfl_unlearn.unlearning.storage.outcomes import commit_outcome, load_outcomes

ONE = ForgetRequest.samples(peer=0, indices=[0])


def pulled(sizes, rounds, target=1e6):
    """Linear dynamics: rows are 0, but for one whose gradient is always clipped."""
    peers = [(np.zeros((n, 1)), np.full(n, 0.5)) for n in sizes]
    peers[0][0][0], peers[0][1][0] = 1.0, target
    data = PeerData.from_tensors(peers, test=peers[-1], norm_bound=1.0)
    config = SimulationConfig.plain(
        rounds=rounds,
        trainer=DpGossip(noise_multiplier=100.0, rate=1.0),
        dtype="float64",
        evaluate_every=0,
    )
    model = linear((1,), l2=0.1, bias=False)
    return simulate("ring" if sizes[1:] else "single", data, model, config)


@pytest.mark.long
@pytest.mark.parametrize(("rounds", "epsilon"), [(100, 0.14185722), (400, 0.00487961)])
def test_epsilon_is_the_known_value_and_covers_final_models_only(rounds, epsilon):
    outcome = unlearn(pulled([4] * 3, 200), ONE, DpGossipBaseline(rounds=rounds))
    claim = outcome.certificate
    assert claim.epsilon == pytest.approx(epsilon, abs=1e-8)
    assert (claim.status, claim.scope, claim.covers_before) == (
        "certified",
        "joint",
        False,
    )
    assert [entry.mechanism.steps for entry in outcome.ledger.entries] == [200, rounds]
    assert len(outcome.messages) == 6 * rounds


@pytest.mark.parametrize("sizes", [[4], [4] * 5, [2, 9, 5, 9], [9, 2, 3, 2]])
def test_the_exact_loss_of_linear_dynamics_is_within_the_claim(sizes):
    protocol, ends = DpGossipBaseline(rounds=5), []
    for target in 1e6, -1e6:  # the same noise; the world without the row is halfway
        run = pulled(sizes, 10, target).replaced(rng=ZeroNoiseTree(0))
        outcome = protocol.unlearn(
            run, replace(run.resolved(ONE), request_id="r0"), None
        )
        ends.append(outcome.state.params[:, 0].numpy())
    apart, w = (ends[0] - ends[1]) / 2, run.topology.weights.toarray()
    spread = np.zeros_like(w)
    for _ in range(15):
        spread = w @ (0.99**2 * spread + np.diag((10 / np.array(sizes)) ** 2)) @ w.T
    exact = np.sqrt(apart @ np.linalg.pinv(spread) @ apart)
    claimed = outcome.certificate.sensitivity / outcome.certificate.noise_std
    assert exact <= claimed <= np.sqrt(10) / 100 * (1 + 1e-9)
    assert len(sizes) > 1 or exact == pytest.approx(claimed, rel=1e-9)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"trainer": DpGossip(rate=0.5, clip_norm=6.0)}, "rate=0.5"),
        ({"trainer": DpGossip(rate=1.0, form="cta")}, "form='cta'"),
        ({"trainer": DpGossip(rate=1.0)}, "clip_norm of at least 5.66"),
        ({"local": LocalSteps(learning_rate=0.25)}, "at most 0.243"),
        ({"local": LocalSteps(lr_schedule="cosine")}, "changing learning rate"),
        ({"model": mlp((4,), 3)}, "not convex"),
        ({"norm_bound": None}, "without a public norm bound"),
    ],
)
def test_training_that_may_not_contract_is_refused(changes, words):
    good, changes = trained("private, full batches"), dict(changes)
    model = changes.pop("model", good.model)
    data = replace(good.data, norm_bound=changes.pop("norm_bound", 4.0))
    run = simulate("ring", data, model, replace(good.config, **changes))
    with pytest.raises(SensitivityUnprovenError, match=words):
        unlearn(run, REQUEST, DpGossipBaseline(rounds=2))


def test_a_folder_keeps_the_rounds_and_their_claim(tmp_path):
    run = trained("private, full batches").save(tmp_path)
    outcome = unlearn(run, REQUEST, DpGossipBaseline(rounds=2), folder=tmp_path)
    (read,) = load_outcomes(run)
    assert (read.protocol, read.certificate) == (outcome.protocol, outcome.certificate)
    assert torch.equal(read.state.params, outcome.state.params)


@pytest.mark.long
def test_a_kept_record_does_not_hide_an_earlier_request_without_noise(tmp_path):
    run = trained("private, full batches").save(tmp_path)
    outcome = unlearn(run, REQUEST, "at-peer", folder=tmp_path)
    run = commit_outcome(outcome, keep_checkpoints=True, give_up_privacy=True)
    assert run.record is not None
    for rounds in 0, 1:
        with pytest.raises(SensitivityUnprovenError, match="earlier request"):
            unlearn(run, ONE, DpGossipBaseline(rounds=rounds))
