"""Nine ways in which certificates were refuted, each to be planted again.

Each has a switch that changes the code that runs, and the test of the ordinary suite
that has to fail then. What was wrong is named after the kind of thing that a referee
found, not after the one input that showed it.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from unittest import mock

from contracts import test_noise_of_its_own, test_two_worlds, test_what_claims_rest_on
from unlearning.certificates import test_ledger_truth

from dfl_unlearn.accounting import certificate
from dfl_unlearn.engine.messages.faulty_transport import FaultyTransport
from dfl_unlearn.engine.rejected_attempts import Refusals
from dfl_unlearn.graph.methods.graph_editor import GraphEditor
from dfl_unlearn.graph.networks.ridge import (
    RidgeState,
    last_layer_inputs,
    one_hot_node_labels,
)
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning import attempt
from dfl_unlearn.unlearning.certificates.shared_assumptions import release_recipients
from dfl_unlearn.unlearning.protocols.newton import variant_base_class
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import NewtonFisher


@dataclass(frozen=True, kw_only=True)
class Fault:
    """One kind of fault.

    Attributes:
        name: What is wrong.
        test: A test of the ordinary suite, or the check that it makes.
        plant: Switches the fault on.
    """

    name: str
    test: Callable[[], None]
    plant: Callable[[], AbstractContextManager]


def changed_attempts(**fields):
    """All attempts have these fields, whatever they are."""
    identify_attempt = attempt.identify_attempt

    def broken(*given):
        return replace(identify_attempt(*given), **fields)

    return mock.patch.object(attempt, "identify_attempt", broken)


def subtracted_rows():
    """The graph editor takes rows out of normal equations that hold them."""
    edited = GraphEditor._solve_exactly

    def broken(self, task, *others):
        whole = edited(self, task, *others)
        old, new = task.network, task.network.on(task.after)
        leave, classes = task.delta.trained, one_hot_node_labels(old)
        moved = task.affected
        rows = sorted({*leave.tolist(), *moved.tolist()})
        state = RidgeState(
            gram=task.companions["gram"].numpy(),
            cross=task.companions["cross"].numpy(),
            penalty=task.recipe.penalty,
        )
        removed, added = last_layer_inputs(old)[rows], last_layer_inputs(new)[moved]
        state = replace(
            state,
            gram=state.gram - removed.T @ removed + added.T @ added,
            cross=state.cross - removed.T @ classes[rows] + added.T @ classes[moved],
        )
        params = task.recipe.params(new, state.solution())
        return replace(whole, params=params)

    return mock.patch.object(GraphEditor, "_solve_exactly", broken)


def two_worlds(setting="usual"):
    assert test_two_worlds.same_but_for_noise(
        NewtonFisher(), setting, {"size": 0.01}, {"size": 4.0, "label": 2}
    )


def secret_state():
    test_ledger_truth.test_no_observer_can_tell_more_than_the_ledger_says(
        "other owners", "secret_state", False
    )


FAULTS = [
    Fault(
        name="a certificate shows what was measured on the forgotten rows",
        test=two_worlds,
        plant=lambda: mock.patch.object(
            certificate, "without_measured_value", lambda given: given
        ),
    ),
    Fault(
        name="a release that still depends on earlier rows is not charged to them",
        test=secret_state,
        plant=lambda: changed_attempts(again=()),
    ),
    Fault(
        name="two attempts share their noise",
        test=test_noise_of_its_own.check_attempts,
        plant=lambda: changed_attempts(key="0" * 24),
    ),
    Fault(
        name="nobody asks what the data went through",
        test=lambda: test_what_claims_rest_on.check_scaled("newton-fisher"),
        plant=lambda: mock.patch.object(TrainedRun, "conditions", return_value=()),
    ),
    Fault(
        name="exact by subtraction of large numbers",
        test=lambda: test_what_claims_rest_on.check_large_feature("graph-editor"),
        plant=subtracted_rows,
    ),
    Fault(
        name="the network's clock tells how long a correction took",
        test=lambda: two_worlds("faults"),
        plant=lambda: mock.patch.object(FaultyTransport, "fill", return_value=None),
    ),
    Fault(
        name="a cap that was raised after a refusal counts as fixed in advance",
        test=lambda: test_what_claims_rest_on.check_refused("newton-fisher"),
        plant=lambda: mock.patch.object(Refusals, "conditions", return_value=[]),
    ),
    Fault(
        name="who holds a model from before is named as an observer",
        test=lambda: test_what_claims_rest_on.check_observers(
            "newton-fisher, from zero"
        ),
        plant=lambda: mock.patch.object(
            variant_base_class, "observers_without_prior_view", release_recipients
        ),
    ),
]
