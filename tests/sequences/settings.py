"""Tiny trainings in which sequences of events begin, and the requests made on them."""

from dataclasses import dataclass, field, replace

import numpy as np
import torch
from sequences.table import joining_rows, table_data, with_held_out_record
from torch import nn

from dfl_unlearn import (
    ClientSampling,
    Delay,
    DpGossip,
    DSgd,
    FlatModel,
    ForgetRequest,
    LeastSquares,
    LocalSteps,
    MarkovChurn,
    PeerData,
    RecordPlan,
    ScheduledChurn,
    SimulationConfig,
    Straggler,
    converging,
    simulate,
    zoo,
)
from dfl_unlearn.engine.failures.fault_models import MessageLoss
from dfl_unlearn.engine.failures.plan import FaultPlan

ROWS, WIDTH, CLASSES, BOUND = 6, 3, 3, 1.0
FULL = LocalSteps(batch_size=None, learning_rate=0.5)
RECORD = RecordPlan(parts=RecordPlan().parts | {"training_residual"}, every=1)
STATISTICS = RecordPlan(parts=RECORD.parts | {"curvature"}, every=1)
FOUR_FAULTS = (
    MessageLoss(p=0.1),
    MarkovChurn(p_leave=0.1, p_return=0.6),
    Delay(probabilities=(0.7, 0.3)),
    Straggler(share=0.3, slowdown=3),
)
LEAVING = ScheduledChurn(events=((3, 1, "leave"),))
# On a ring of four, no message of peer 1 reaches peer 3 in one round.
UNREACHED = ScheduledChurn(events=((1, 3, "leave"),))


@dataclass(frozen=True)
class Setting:
    config: dict = field(default_factory=dict)
    model: str = "logistic"
    peers: int = 4
    images: bool = False
    table: bool = False


SETTINGS = {
    "mini-batches": Setting(
        {"local": LocalSteps(batch_size=3, momentum=0.5), "record": STATISTICS}
    ),
    "full batches": Setting({"local": FULL, "trainer": DSgd(form="cta")}),
    "one peer": Setting({"local": FULL}, peers=1),
    "neural network": Setting({"local": FULL}, model="mlp"),
    "lost messages": Setting(
        {"local": FULL, "faults": FaultPlan(models=(MessageLoss(p=0.1),))}
    ),
    "ridge": Setting({"trainer": LeastSquares(), "rounds": 1}, model="ridge-head"),
    "ridge per class": Setting(
        {"trainer": LeastSquares(per_class=True), "rounds": 1}, model="ridge-head"
    ),
    # Private rounds barely read the samples here, so any other reading stands out.
    "private, clipped hard": Setting(
        {
            "trainer": DpGossip(noise_multiplier=20.0, rate=0.5, clip_norm=1e-9),
            "peer_weighting": "size",
        }
    ),
    "private, contracting": Setting(
        {"trainer": DpGossip(noise_multiplier=20.0, rate=1, clip_norm=3)}
    ),
    # Forgetting leaves batches of one sample, which batch normalization cannot take.
    "batch normalization": Setting(
        {"local": LocalSteps(batch_size=3, momentum=0.5)}, model="batch normalization"
    ),
    "class weights": Setting({"local": FULL}, model="class weights"),
    "random filters": Setting(
        {"trainer": LeastSquares(), "rounds": 1}, model="ridge-head", images=True
    ),
    "table": Setting({"local": FULL}, table=True),
    "sampled FedAvg": Setting(
        {
            "trainer": ClientSampling(fraction=0.75),
            "local": LocalSteps(steps=2, momentum=0.5, reset_optimizer=True),
            "peer_weighting": "updates",
        }
    ),
    "dropout": Setting({"local": FULL}, model="dropout"),
    "four faults": Setting({"local": FULL, "faults": FaultPlan(models=FOUR_FAULTS)}),
    # The first request of a sequence concerns peer 1.
    "departed owner": Setting(
        {"local": FULL, "faults": FaultPlan(models=(MessageLoss(p=0.1), LEAVING))}
    ),
    "table, four faults": Setting(
        {"local": FULL, "faults": FaultPlan(models=FOUR_FAULTS)}, table=True
    ),
    "table, unreached peer": Setting(
        {"local": FULL, "faults": FaultPlan(models=(MessageLoss(p=0.1), UNREACHED))},
        table=True,
    ),
    "table, default rate": Setting(
        {"faults": FaultPlan(models=(MessageLoss(p=0.1),))}, model="linear", table=True
    ),
    "image generator": Setting({"local": FULL}, model="image-generator", images=True),
}


def samples(peers, changed=()):
    """Return each peer's samples, then the test set's; ``changed`` ones are negated."""
    draws = np.random.default_rng(0)
    inputs = draws.uniform(-0.5, 0.5, size=((peers + 1) * ROWS, WIDTH))
    # Later positions belong to peers that join. The test set is public, and stays.
    inputs[[row for row in changed if row < peers * ROWS]] *= -1
    return [(x, np.arange(ROWS) % CLASSES) for x in np.split(inputs, peers + 1)]


def dataset(parts, images=False, features=True):
    """Return the samples, or images of them, or their ``random-conv`` features."""
    if images:
        basis = np.random.default_rng(1).uniform(-0.3, 0.3, size=(WIDTH, 25))
        *peers, test = [((0.5 + x @ basis).reshape(-1, 5, 5), y) for x, y in parts]
        data = PeerData.from_tensors(peers, test=test, num_classes=CLASSES)
        if not features:
            return data
        return data.with_features("random-conv", width=18, progress=False)
    *peers, test = parts
    return PeerData.from_tensors(
        peers, test=test, num_classes=CLASSES, norm_bound=BOUND
    )


def dataset_like(run, parts):
    features = run.data.extractor is not None
    return dataset(parts, features or run.model.generates, features)


def newcomer(run, changed):
    """Return the samples of a peer that joins, prepared like those of the run."""
    inputs, labels = samples(5)[5]
    positions = run.data.n * ROWS + np.arange(ROWS)
    inputs[np.isin(positions, changed)] *= -1
    joining = inputs, labels
    if run.data.preprocessing is not None:
        return joining_rows(run, *joining)
    if run.data.extractor is None and not run.model.generates:
        return joining
    batch = dataset_like(run, [joining, samples(4)[4]]).local(0)
    return batch.inputs, batch.labels


def model_of(name):
    if name == "image-generator":
        return zoo.build(name, input_shape=(5, 5), num_classes=CLASSES, side=2, width=3)
    if name in zoo:
        sizes = {"hidden": (3,)} if name == "mlp" else {"l2": 0.1}
        return zoo.build(name, input_shape=(WIDTH,), num_classes=CLASSES, **sizes)
    layers, loss = [nn.Linear(WIDTH, CLASSES)], "cross-entropy"
    if name == "class weights":
        loss = nn.CrossEntropyLoss(torch.tensor([0.2, 1.0, 3.0]))
    elif name == "dropout":
        layers = [nn.Linear(WIDTH, WIDTH), nn.Dropout(0.3), nn.Tanh(), *layers]
    else:
        layers = [nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH), nn.Tanh(), *layers]
    module = nn.Sequential(*layers)
    return FlatModel.from_module(module, loss, l2=0.1, start="fresh", saw="no_data")


def trained(name, changed=()):
    """Train in a world whose samples at the positions ``changed`` are others."""
    setting = SETTINGS[name]
    record = {} if setting.model == "ridge-head" else {"record": RECORD}
    defaults = {"rounds": 4, "dtype": "float64", "evaluate_every": 0, **record}
    parts = samples(setting.peers, changed)
    if setting.model == "linear":
        data = table_data(parts[:-1], changed, regression=True)
        config = converging(data, "linear", rounds=defaults["rounds"])
        return simulate(
            "ring", data, "linear", replace(config, **defaults | setting.config)
        )
    features = setting.images and setting.model != "image-generator"
    return simulate(
        "ring" if setting.peers > 1 else "single",
        table_data(parts[:-1], changed)
        if setting.table
        else dataset(parts, setting.images, features),
        setting.model if features else model_of(setting.model),
        SimulationConfig.plain(**defaults | setting.config),
    )


REQUESTS = {
    "samples": lambda peer, k: ForgetRequest.samples(peer, [k, k + 3]),
    "samples of one owner": lambda peer, k: ForgetRequest.samples(0, [k]),
    "fixed divisor": lambda peer, k: ForgetRequest.samples(
        peer, [k, k + 3], normalization="fixed"
    ),
    "adaptive": lambda peer, k: ForgetRequest.samples(peer, [k], adaptive=True),
    "class": lambda peer, k: ForgetRequest.class_(k),
    "class at one peer": lambda peer, k: ForgetRequest.class_(k, peers=[peer]),
    "peer": lambda peer, k: ForgetRequest.whole_peer(peer),
    "two peers": lambda peer, k: ForgetRequest.whole_peers([0, peer]),
    "departure": lambda peer, k: ForgetRequest.whole_peer(peer, departure="leave"),
}
"""The k-th request of a sequence, by kind. None names the last sample of peer 3."""


def request_on(run, kind):
    k = len(run.carried_out)
    request = REQUESTS[kind](min(k + 1, run.data.n - 1), k)
    if kind == "samples" and run.data.preprocessing is not None:
        return with_held_out_record(run, request)
    return request
