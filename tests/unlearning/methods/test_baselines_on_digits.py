"""What the baselines do on digits: an MLP that memorized wrong labels, and a class.

Levels are wide: they tell methods that forget from methods that do not, and are no
table. Retraining has forget accuracy 0 in both settings; the model as it was about 60 %
(wrong labels) and 100 % (class).
"""

from dataclasses import dataclass

import numpy as np
import pytest
import torch
from one_peer import local_task

from dfl_unlearn.data.datasets import digits
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.engine.record.plan import RecordPlan
from dfl_unlearn.models.zoo import models
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.unlearning.methods.bad_teacher import BadTeacher
from dfl_unlearn.unlearning.methods.boundary_shrink import BoundaryShrink
from dfl_unlearn.unlearning.methods.fine_tune import FineTune
from dfl_unlearn.unlearning.methods.fisher_forgetting import FisherForgetting
from dfl_unlearn.unlearning.methods.influence_unlearning import InfluenceUnlearning
from dfl_unlearn.unlearning.methods.l1_sparse import L1Sparse
from dfl_unlearn.unlearning.methods.original import Original
from dfl_unlearn.unlearning.methods.retrain import Retrain
from dfl_unlearn.unlearning.methods.sisa import Sisa, SisaEnsemble
from dfl_unlearn.unlearning.methods.ssd import Ssd
from dfl_unlearn.unlearning.methods.unsir import Unsir
from dfl_unlearn.unlearning.single_model.interface import only, uses_of
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer

pytestmark = pytest.mark.slow

FAST = LocalOptimizer(learning_rate=0.1, momentum=0.9)


@dataclass
class Setting:
    """One trained model, what it should forget, and what retraining says there."""

    run: object
    task: object
    retrained: torch.Tensor

    def outcome(self, method):
        return method.unlearn(only(self.task, uses_of(method)), self.run.rng)

    def accuracies(self, params):
        """Forget and retain accuracy in percent."""
        return tuple(
            100
            * float(
                (self.task.model.predict(params, rows.inputs).argmax(1) == rows.labels)
                .double()
                .mean()
            )
            for rows in (self.task.forget, self.task.retain)
        )

    def measured(self, method):
        return self.accuracies(self.outcome(method).params)

    def divergence(self, method):
        """Mean Jensen-Shannon divergence to the retrained model on forgotten rows."""
        x = self.task.forget.inputs
        p, q = (
            self.task.model.predict(params, x).double().softmax(dim=1)
            for params in (self.outcome(method).params, self.retrained)
        )
        middle = (p + q) / 2
        parts = [(a * ((a + 1e-20) / middle).log()).sum(dim=1) for a in (p, q)]
        return float(sum(parts).mean() / 2)


def setting(labels, request):
    train, test = digits().train, digits().test
    data = PeerData.from_tensors(
        [(train.inputs, labels)], test=(test.inputs, test.labels), num_classes=10
    )
    run = simulate(
        Topology.single(),
        data,
        models.build("mlp", input_shape=(64,), num_classes=10, hidden=(128, 64)),
        SimulationConfig.plain(
            rounds=60,
            local=LocalSteps(
                epochs=1,
                batch_size=64,
                momentum=0.9,
                learning_rate=0.1,
                lr_schedule="cosine",
            ),
            evaluate_every=0,
            record=RecordPlan.for_protocols(Retrain()),
        ),
    )
    task = local_task(run, request)
    return Setting(run, task, Retrain().unlearn(task, run.rng).params)


@pytest.fixture(scope="module")
def mislabelled():
    labels = digits().train.labels.clone()
    rng = np.random.default_rng(0)
    rows = np.sort(rng.choice(len(labels), len(labels) // 10, replace=False))
    shift = torch.from_numpy(rng.integers(1, 10, len(rows)))
    labels[rows] = (labels[rows] + shift) % 10
    request = ForgetRequest.samples(peer=0, indices=rows.tolist(), request_id="r0")
    return setting(labels, request)


@pytest.fixture(scope="module")
def one_class():
    return setting(digits().train.labels, ForgetRequest.class_(3, request_id="r0"))


def test_wrong_labels_were_memorized_and_retraining_knows_none(mislabelled):
    assert mislabelled.measured(Original())[0] > 40
    forget, retain = mislabelled.accuracies(mislabelled.retrained)
    assert forget < 2
    assert retain > 99


@pytest.mark.parametrize(
    ("method", "most"),
    [
        (FineTune(optimizer=FAST), 10),
        (L1Sparse(optimizer=FAST, alpha=1e-3), 5),
        (BadTeacher(), 25),
        (InfluenceUnlearning(damping=0.05), 12),
    ],
)
def test_wrong_labels_are_lost_and_others_kept(mislabelled, method, most):
    forget, retain = mislabelled.measured(method)
    assert forget < most
    assert retain > 99
    assert mislabelled.divergence(method) < mislabelled.divergence(Original())


def test_sparse_fine_tuning_comes_nearer_to_retraining_than_bad_teaching(mislabelled):
    sparse = mislabelled.divergence(L1Sparse(optimizer=FAST, alpha=1e-3))
    assert sparse < 0.2 * mislabelled.divergence(BadTeacher())
    other = Retrain(coupled=False, seed_offset=1)  # the noise floor
    assert mislabelled.divergence(other) < sparse


@pytest.mark.parametrize(
    ("method", "most", "least"),
    [
        (BadTeacher(), 25, 99),
        (Ssd(), 5, 98),
        (FisherForgetting(), 1, 99),
        (BoundaryShrink(), 5, 92),
        (Unsir(), 5, 94),
    ],
)
def test_a_class_is_lost_and_others_kept(one_class, method, most, least):
    forget, retain = one_class.measured(method)
    assert forget <= most
    assert retain >= least


def test_fine_tuning_does_not_forget_a_class(one_class):
    assert one_class.measured(FineTune())[0] >= 80
    assert one_class.measured(FineTune(optimizer=FAST))[0] >= 80


def test_an_ensemble_is_better_than_the_mean_of_its_members(mislabelled):
    outcome = mislabelled.outcome(Sisa())
    ensemble = SisaEnsemble.of(mislabelled.task.model, outcome.personal)
    rows = mislabelled.task.retain
    together = (ensemble.mean(rows.inputs).argmax(dim=1) == rows.labels).double().mean()
    forget, alone = mislabelled.accuracies(outcome.params)
    assert 100 * float(together) > alone > 85
    assert forget < 5
