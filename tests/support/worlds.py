"""Networks in pairs that differ in the forgotten rows alone, and what is published.

A claim says that whoever sees what it covers cannot tell such worlds apart. So all that
is published but the noised numbers has to be equal in both, to the byte, and the noised
numbers may differ by no more than the claim's shift.
"""

from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import lru_cache
from unittest import mock

import numpy as np
import torch
from torch import nn

from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.accounting.noise.clip_and_add_noise import (
    GaussianRelease,
    simulated_unit_noise,
)
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.engine.failures.fault_models import MarkovChurn, MessageLoss
from dfl_unlearn.engine.failures.plan import FaultPlan
from dfl_unlearn.engine.messages.log import MessageLog
from dfl_unlearn.engine.record.plan import RecordPlan
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.engine.trainers.dp_gossip import DpGossip
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.linearize import linearized
from dfl_unlearn.models.zoo import mlp, models
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.unlearning.apply import unlearn

ROWS, WIDTH, CLASSES, BOUND = 8, 4, 3, 4.0
REQUEST = ForgetRequest.samples(peer=1, indices=[0, 3])
RECORD = RecordPlan(parts=RecordPlan().parts | {"training_residual"}, every=5)
FULL = LocalSteps(batch_size=None, learning_rate=0.2)
SETTINGS = {
    "usual": {"rounds": 40},
    "full batches": {"rounds": 40, "local": FULL, "trainer": DSgd(form="cta")},
    "private": {
        "rounds": 3,
        "trainer": DpGossip(noise_multiplier=20.0, rate=0.2, clip_norm=1.0),
    },
    "private, full batches": {
        "rounds": 3,
        "trainer": DpGossip(noise_multiplier=10.0, rate=1.0, clip_norm=6.0),
    },
    "faults": {
        "rounds": 20,
        "local": FULL,
        "faults": FaultPlan(
            models=(MessageLoss(p=0.2), MarkovChurn(p_leave=0.05, p_return=0.5))
        ),
    },
    "stored statistics": {
        "rounds": 10,
        "record": RecordPlan(parts=RECORD.parts | {"curvature"}, every=5),
    },
    "alone": {"rounds": 10, "local": FULL},
}
"""How networks are trained; every claim can be made under one of these."""


STEPS = {
    "class weights": (nn.Tanh(), nn.CrossEntropyLoss(torch.tensor([0.2, 1.0, 3.0]))),
    "summed loss": (nn.Tanh(), nn.CrossEntropyLoss(reduction="sum")),
    "batch normalization": (nn.BatchNorm1d(WIDTH), "cross-entropy"),
    "dropout": (nn.Dropout(0.3), "cross-entropy"),
}
"""A hidden layer and a loss, with which no bound covers the steps of training."""


@lru_cache(maxsize=256)
def trained(
    setting, size=1.0, label=0, twin=False, hidden=False, network="ring", steps=None
):
    """A network whose peer 1 holds these two rows, which ``REQUEST`` lets go.

    Args:
        setting: One of ``SETTINGS``.
        size: Length of the rows, at most ``BOUND``.
        label: Their class.
        twin: Whether they are copies of a row that stays.
        hidden: Whether the model is a linearized network with a hidden layer.
        network: Its topology; on ``single``, as in the setting ``alone``, peer 0 does.
        steps: One of ``STEPS``, for a neural network.
    """
    draws = np.random.default_rng(0)
    n = 4 if owner_in(setting, network) else 1
    peers = []
    for _ in range(n + 1):
        x = draws.normal(size=(ROWS, WIDTH))
        x /= np.maximum(1, np.linalg.norm(x, axis=1, keepdims=True) / BOUND)
        peers.append((x, draws.integers(CLASSES, size=ROWS)))
    *peers, test = peers
    x, y = peers[owner_in(setting, network)]
    for row in (0, 3):
        x[row] = x[5] if twin else size * np.eye(WIDTH)[row]
        y[row] = y[5] if twin else label
    data = PeerData.from_tensors(
        peers, test=test, num_classes=CLASSES, norm_bound=BOUND
    )
    model = models.build(
        "logistic", input_shape=(WIDTH,), num_classes=CLASSES, l2=0.1, bias=False
    )
    if hidden:
        model = linearized(mlp((WIDTH,), CLASSES, hidden=(3,)), l2=0.1, bound=1.2)
    if steps:
        layer, loss = STEPS[steps]
        module = nn.Sequential(
            nn.Linear(WIDTH, WIDTH), layer, nn.Linear(WIDTH, CLASSES)
        )
        model = FlatModel.from_module(module, loss, start="fresh", saw="no_data")
    config = SimulationConfig.plain(
        dtype="float64", evaluate_every=0, **{"record": RECORD} | SETTINGS[setting]
    )
    return simulate("single" if n == 1 else network, data, model, config)


def owner_in(setting, network="ring"):
    return 0 if setting == "alone" or network == "single" else 1


def asked_in(setting, network="ring"):
    """``REQUEST`` as the only peer of a network of one asks it."""
    return ForgetRequest.samples(peer=owner_in(setting, network), indices=[0, 3])


@dataclass
class Watched:
    """What happened while something was forgotten.

    Attributes:
        releases: (value before the noise, sensitivity, noise of deviation 1) of each.
        sent: Log -> its messages before the last charge.
    """

    releases: list = field(default_factory=list)
    sent: dict = field(default_factory=dict)


@contextmanager
def watching():
    """Note every release of the package, whoever makes it."""
    seen, logs = Watched(), []
    release, charge = GaussianRelease.__call__, PrivacyLedger.charge
    begin = MessageLog.__init__

    def begun(self, **fields):
        begin(self, **fields)
        logs.append(self)

    def released(self, value, *, ledger, rng, **fields):
        noised = release(self, value, ledger=ledger, rng=rng, **fields)
        noise = simulated_unit_noise(ledger.entries[-1], tuple(value.shape), rng)
        seen.releases.append((value.detach().clone().double(), self.sensitivity, noise))
        return noised

    def charged(self, *given, **fields):
        seen.sent = {id(log): len(log) for log in logs}
        return charge(self, *given, **fields)

    with (
        mock.patch.object(GaussianRelease, "__call__", released),
        mock.patch.object(PrivacyLedger, "charge", charged),
        mock.patch.object(MessageLog, "__init__", begun),
    ):
        yield seen


def published(outcome, seen):
    """All that a claim lets others see, but for the noised numbers.

    Under a claim about final models the messages before the release are no part of it:
    they carry no noise themselves. Under faults their times count, but not their sizes:
    the times decide which faults the later rounds meet.
    """
    certificate = outcome.certificate
    views = certificate.scope in ("view", "view_joint", "transcript")
    whole = views or outcome.progress is not None
    before = seen.sent.get(id(outcome.messages), 0)
    messages = [
        (m.source, m.target, m.nbytes * (views or k >= before), m.round, m.arrived)
        for k, m in enumerate(outcome.messages)
    ]
    return {
        "text": certificate.to_text(),
        "json": certificate.to_json(),
        "ledger": outcome.ledger.head,
        "accounts": str(outcome.ledger),
        "messages": messages[0 if whole else before :],
        "shape": tuple(outcome.state.params.shape),
        "status": outcome.status,
        "progress": outcome.progress,
    }


def carried_out(protocol, setting, **rows):
    """Forget in one world: what is published, the outcome and the releases.

    A refusal is published as well, by its words.
    """
    run = trained(setting, **rows)
    run = run.replaced(refusals=type(run.refusals)())  # worlds are used again
    with watching() as seen:
        try:
            outcome = unlearn(run, asked_in(setting, run.topology.name), protocol)
        except DflUnlearnError as error:
            return str(error), None, seen
    if outcome.certificate is None:
        return "no claim", outcome, seen
    return published(outcome, seen), outcome, seen
