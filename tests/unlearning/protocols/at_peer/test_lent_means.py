"""An owner without a retain set runs ManiF-SMC on means that the other peers lend."""

import math
from dataclasses import replace

import pytest
import torch

import dfl_unlearn as dfl
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.engine.messages.transport import HEADER_BYTES
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.unlearning.protocols.at_peer import mean_delta_variant
from dfl_unlearn.unlearning.protocols.at_peer.lent_means import group_means
from dfl_unlearn.unlearning.single_model.interface import Budget

CLASS_SIZES = [(20, 18), (33, 15), (5, 9), (16, 70)]  # 2, 2, 0 and 5 groups
MEAN_BYTES = 3 * 4 + 8
PEER = dfl.ForgetRequest.whole_peer(0)
SHORT = dfl.AtPeer.for_network("manif-smc", budget=Budget(max_steps=2), gossip_rounds=0)


def peers(sizes=CLASS_SIZES):
    generator, parts = torch.Generator().manual_seed(0), []
    for counts in (*sizes, (4, 4)):
        labels = torch.repeat_interleave(torch.tensor(counts))
        noise = torch.randn(len(labels), 3, generator=generator)
        parts.append((noise + labels[:, None], labels))
    return dfl.PeerData.from_tensors(parts[:-1], test=parts[-1], num_classes=2)


def trained(topology="path", sizes=CLASS_SIZES, folder=None, **settings):
    config = dfl.SimulationConfig.plain(rounds=3, **settings)
    return dfl.simulate(topology, peers(sizes), "mlp", config, folder=folder)


@pytest.fixture(scope="module")
def run():
    return trained()


@pytest.fixture
def borrowed(monkeypatch):
    """The retain sets that owners have borrowed."""
    found, lend = [], mean_delta_variant.with_lent_means

    def recorded(context, task):
        task = lend(context, task)
        found.append(task.retain)
        return task

    monkeypatch.setattr(mean_delta_variant, "with_lent_means", recorded)
    return found


def sent_means(outcome):
    return [
        (sent.source, sent.target, (sent.nbytes - HEADER_BYTES) / MEAN_BYTES)
        for sent in outcome.messages
        if sent.kind == "sample means"
    ]


def test_each_mean_covers_at_least_16_samples_of_one_class_and_no_sample_is_in_two():
    labels = torch.repeat_interleave(torch.tensor([15, 16, 31, 32, 77]))
    covered = torch.zeros(len(labels))
    for mean, label in group_means(TensorBatch(torch.eye(len(labels)), labels)):
        members = mean > 0
        assert 16 <= members.sum() < 32
        assert (labels[members] == label).all()
        torch.testing.assert_close(mean, members / members.sum())
        covered += members
    assert covered.equal((labels > 0).float())


def test_groups_hold_similar_images_and_regression_targets_are_averaged():
    bright = torch.arange(40) % 2
    images = (200 * bright[:, None] + torch.arange(3)).to(torch.uint8)
    means = group_means(TensorBatch(images, bright + torch.arange(40.0) / 100))
    found = sorted((x.tolist(), round(float(y), 4)) for x, y in means)
    assert found == [([0, 1, 2], 0.19), ([200, 201, 202], 1.2)]


def test_the_means_are_counted_on_every_hop_and_disclosed(run):
    outcome = dfl.unlearn(run, PEER, SHORT)
    assert sent_means(outcome) == [(3, 2, 5), (2, 1, 5), (1, 0, 7)]
    assert outcome.cost.messages == 3 + 3 + 3  # the request, the means and the change
    assert not outcome.state.params[3].equal(run.state.params[3])
    text = " ".join(str(outcome).split())
    assert "2 of the other peers lent it 7 means of at least 16" in text


def test_a_server_passes_the_means_on_to_the_owner():
    outcome = dfl.unlearn(trained("server"), PEER, SHORT)
    assert sum(count for _, target, count in sent_means(outcome) if target == 0) == 7


def test_an_owner_with_a_retain_set_borrows_nothing(run):
    outcome = dfl.unlearn(run, dfl.ForgetRequest.samples(0, [1, 30]), SHORT)
    assert {sent.kind for sent in outcome.messages} == {"change"}


def test_forgotten_samples_and_departed_peers_are_in_no_mean(run, borrowed):
    later = run
    for earlier in (
        dfl.ForgetRequest.samples(1, range(10)),
        dfl.ForgetRequest.whole_peer(3, departure="leave"),
    ):
        later = dfl.unlearn(later, earlier, dfl.FineTune(rounds=1)).as_run()
    dfl.unlearn(later, PEER, SHORT)
    (means,) = borrowed
    torch.testing.assert_close(means.inputs[0], run.data.local(1).inputs[10:33].mean(0))
    assert means.labels.tolist() == [0]


def test_lost_means_are_sent_again(borrowed):
    faults = dfl.FaultPlan(models=(dfl.MessageLoss(p=0.6),))
    outcome = dfl.unlearn(trained(faults=faults), PEER, SHORT)
    assert len(sent_means(outcome)) > 3
    assert len(borrowed[0]) == 7


def test_the_ledger_of_a_private_run_charges_the_means():
    private = trained(trainer=dfl.DpGossip(noise_multiplier=2.0))
    assert math.isfinite(dfl.unlearn(private, PEER, "fine-tune").privacy.epsilon)
    outcome = dfl.unlearn(private, PEER, SHORT)
    assert outcome.privacy.epsilon == math.inf
    assert outcome.ledger.public_epsilon("public", 1e-5) == math.inf


def test_peers_with_too_few_samples_of_a_class_lend_nothing():
    small = trained(sizes=[(20, 18), (15, 15), (5, 9)])
    with pytest.raises(UnsupportedRequestError, match=r"got at most 15; .* salun"):
        dfl.unlearn(small, PEER, SHORT)


def test_without_lending_the_refusal_points_to_the_name(run):
    with pytest.raises(UnsupportedRequestError, match="pass 'manif-smc' itself"):
        dfl.unlearn(run, PEER, replace(SHORT, lend_means=False))
