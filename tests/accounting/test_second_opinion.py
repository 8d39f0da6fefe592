"""Opacus's PRV accountant beside the ledger."""

import json

import pytest

from dfl_unlearn import PeerData, SimulationConfig, simulate
from dfl_unlearn.accounting.bounds.prv_crosscheck import second_opinion
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.cli import main
from dfl_unlearn.engine.trainers.dp_gossip import DpGossip
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.simulation.training.privacy_spending import (
    spend_training_privacy_budget,
)


def charged(rate, noise, *parts):
    ledger = PrivacyLedger()
    for rounds in parts:
        spend_training_privacy_budget(
            ledger, DpGossip(rate=rate, noise_multiplier=noise).private, rounds
        )
    return ledger


@pytest.mark.long
def test_all_parts_of_a_training_count_and_the_ledger_keeps_its_bound():
    ledger = charged(0.01, 1.1, 400, 600)
    both = second_opinion(ledger)
    assert both.opacus_prv == pytest.approx(1.53, abs=0.01)
    assert both.epsilon == ledger.epsilon("*", "public", 1e-5) > 1.7
    assert "Opacus PRV 1.5" in str(both)


@pytest.mark.long
def test_without_sampling_it_is_the_exact_gaussian():
    exact = 4.3772  # noise 1, delta 1e-5, by Balle and Wang (2018)
    assert 0 < second_opinion(charged(1.0, 10.0, 100)).opacus_prv - exact < 0.02


@pytest.mark.long
@pytest.mark.parametrize(("noise", "delta"), [(0.01, 1e-5), (5.0, 1e-30)])
def test_it_says_where_opacus_has_no_number(noise, delta):
    assert "not available" in str(second_opinion(charged(0.1, noise, 100), delta))


def test_training_without_noise_has_none():
    with pytest.raises(InvalidArgumentError, match="got none; train with"):
        second_opinion(PrivacyLedger())


@pytest.mark.long
def test_the_command_prints_it(tmp_path, capsys):
    data = PeerData.load("gaussian-classes", peers=3, seed=0)
    config = SimulationConfig.plain(rounds=3, trainer=DpGossip())
    run = simulate("ring", data, "logistic", config, folder=tmp_path / "run")
    words = ["ledger", str(run.folder), "--second-opinion", "--delta", "1e-4", "--json"]
    with pytest.raises(SystemExit, match="0"):
        main(words)
    assert json.loads(capsys.readouterr().out) == vars(second_opinion(run.ledger, 1e-4))
