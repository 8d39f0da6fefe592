"""No protocol costs more because requests came before, unless it repeats training."""

import pytest
from networks import blobs
from private_runs import private_run, unit_data

import dfl_unlearn as dfl
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.unlearning.contracts import unlearners

pytestmark = pytest.mark.usefixtures("short_walks")

SIZES = [12, 7, 9, 8, 10, 6]
DATA = blobs(SIZES)
ROUNDS, REQUESTS = 10, 3
NEED_THE_RECORD = {"fed-eraser", "fed-recovery", "pdudt"}
SHARES_OF_TRAINING = [
    "noisy-fine-tune",
    "negation",
    "negated-update",
    "fed-quit",
    "fed-osd",
    "gradient-ascent",
]


def trained(name, rounds=ROUNDS, folder=None):
    if name in ("dp-gossip", "langevin"):  # the latter must contract
        trainer = dfl.DpGossip(noise_multiplier=2.0, rate=1.0)
        data = unit_data(SIZES)
        return private_run(data=data, l2=1.0, rounds=rounds, trainer=trainer)
    config = dfl.SimulationConfig.plain(rounds=rounds, evaluate_every=0)
    return dfl.simulate("ring", DATA, "logistic", config, folder=folder)


def request(name, number):
    if name in ("projected-ascent", *NEED_THE_RECORD):
        return dfl.ForgetRequest.whole_peer(number + 1)
    return dfl.ForgetRequest.samples(0, [2 * number, 2 * number + 1])


def after_requests(run, name):
    for number in range(REQUESTS):
        run = dfl.unlearn(run, request(name, number), name).as_run().train(1)
    return run


@pytest.mark.long
@pytest.mark.parametrize("name", sorted({*unlearners.names(), *SHARES_OF_TRAINING}))
def test_a_later_request_costs_what_a_first_does_after_as_much_training(name):
    last = request(name, REQUESTS)
    if name in NEED_THE_RECORD:  # which the first request drops
        with pytest.raises(DflUnlearnError, match="record"):
            after_requests(trained(name), name)
        return
    run = after_requests(trained(name), name)
    later = dfl.unlearn(run, last, name).cost
    if name == "langevin":  # its bound covers all forget sets, and all noisy rounds
        together = dfl.ForgetRequest.samples(0, range(2 * REQUESTS + 2))
        first = dfl.unlearn(trained(name, run.state.round), together, name).cost
    else:
        first = dfl.unlearn(trained(name, ROUNDS + REQUESTS), last, name).cost
    assert later.rounds <= first.rounds
    # The iterations of a solver vary with the data.
    assert later.gradient_evaluations <= 1.5 * first.gradient_evaluations
    assert later.payload_bytes <= 1.5 * first.payload_bytes


@pytest.mark.parametrize("name", SHARES_OF_TRAINING)
def test_rounds_of_other_protocols_do_not_count_as_training(name):
    run = dfl.unlearn(trained(name), request(name, 0), dfl.FineTune(rounds=20))
    run, last = run.as_run().train(2), request(name, 1)
    expected = dfl.unlearn(trained(name, ROUNDS + 2), last, name).cost.rounds
    assert dfl.unlearn(run, last, name).cost.rounds == expected
    longer = dfl.unlearn(trained(name, ROUNDS + 22), last, name)
    assert longer.cost.rounds > expected


def test_a_later_noisy_fine_tuning_is_certified():
    run = after_requests(trained("noisy-fine-tune"), "noisy-fine-tune")
    assert [claim.status for claim in run.certificates] == ["certified"] * REQUESTS
