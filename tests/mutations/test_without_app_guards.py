"""The test of each guard around a Flower app fails where that guard is removed."""

import inspect
from unittest import mock

import pytest
from contracts import test_foreign_training as contract
from flower import test_app_guards as guards

from dfl_unlearn import LocalSteps
from dfl_unlearn.engine.rounds import round_recorder
from dfl_unlearn.engine.rounds.local_training import LocalTraining
from dfl_unlearn.flower import client_as_local_update, server_based_training
from dfl_unlearn.simulation.folder import config_and_request_json
from dfl_unlearn.tracing import derivative_by_trainer, exact_influence
from dfl_unlearn.unlearning.protocols.at_peer import network_rewind


def giving(value):
    return lambda *given, **named: value


def retraining_in_the_contract():
    contract.test_no_claim_rests_on_steps_that_others_took("retrain")


# The guard's place and name, what stands there instead, and the test that notices.
REMOVED = {
    "rows are not counted": (
        (client_as_local_update, "_check_sample_count", giving(None)),
        guards.test_an_app_that_ignores_a_request_is_found,
    ),
    "trust in the app is not told": (
        (client_as_local_update.AppSteps, "trusted", None),
        guards.test_an_app_that_hides_it_gets_no_exact_claim,
    ),
    "trust in the strategy is not told": (
        (server_based_training.FlowerStrategy, "trusted", None),
        retraining_in_the_contract,
    ),
    "rewinding does not ask": (
        (network_rewind, "deviations_from_dsgd", giving({})),
        guards.test_the_network_is_not_rewound,
    ),
    "the derivative does not ask": (
        (derivative_by_trainer, "why_dsgd_theory_fails", giving("")),
        guards.test_influence_has_no_derivative,
    ),
    "the bound does not ask": (
        (exact_influence, "why_dsgd_theory_fails", giving("")),
        guards.test_influence_has_no_bound,
    ),
    "the record passes for D-SGD's": (
        (round_recorder, "why_dsgd_theory_fails", giving("")),
        guards.test_influence_has_no_bound,
    ),
    "the record takes the model's constants": (
        (round_recorder, "deviations_from_dsgd", giving({})),
        guards.test_the_record_has_no_constants_of_the_loss,
    ),
    "a worker numbers peers within its part": (
        (LocalTraining, "numbers", lambda self, peers: peers),
        guards.test_a_worker_loads_the_partitions_of_its_own_peers,
    ),
    "stored steps are read as the engine's": (
        (config_and_request_json, "_local_steps_from_dict", giving(LocalSteps())),
        guards.test_a_stored_run_goes_on_with_its_app,
    ),
    "a folder's app is imported": (
        (client_as_local_update.AppSteps, "stored", client_as_local_update.AppSteps),
        guards.test_a_folder_never_imports_its_app,
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("fault", REMOVED)
def test_a_removed_guard_makes_its_test_fail(fault, tmp_path_factory):
    switch, test = REMOVED[fault]

    def run():
        test(*(tmp_path_factory.mktemp(n) for n in inspect.signature(test).parameters))

    run()
    failures = AssertionError, pytest.fail.Exception, client_as_local_update.AppError
    with mock.patch.object(*switch), pytest.raises(failures):
        run()
