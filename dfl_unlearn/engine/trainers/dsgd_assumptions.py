"""Checks of whether a training run satisfies the assumptions of D-SGD theory.

The theory assumes honest peers that take the gradient steps of ``LocalSteps`` in
synchronous rounds and average entire models with a doubly stochastic matrix. Every
analysis of training (a bound, a derivative, a light cone, a guarantee) calls
``why_dsgd_theory_fails`` and lists the gaps that its own argument tolerates. Any other
gap, including a kind unknown to it, rules it out. Trainers are identified by their
exact class, since a subclass may behave arbitrarily.
"""

from collections.abc import Iterator
from typing import Literal, Protocol, cast

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn._core.peer_names import format_peer
from dfl_unlearn.engine.config import SimulationConfig, trainers
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.engine.trainers.dp_gossip import DpGossip
from dfl_unlearn.engine.trainers.gradient_tracking import GradientTracking
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.topology.graph import Topology, TopologySchedule

Gap = Literal[
    "trainer",
    "tracker",
    "noise",
    "steps",
    "rounding",
    "augmentation",
    "updates",
    "lies",
    "weights",
    "averaging",
    "joins",
    "changes",
]
"""The ways in which training can deviate from D-SGD; see ``deviations_from_dsgd``."""

_RELATIVES: dict[type, Gap] = {GradientTracking: "tracker", DpGossip: "noise"}


class Training(Protocol):
    """A ``TrainedRun``, or the ``EngineSetup`` of a run in progress."""

    @property
    def config(self) -> SimulationConfig: ...  # noqa: D102

    @property
    def schedule(self) -> TopologySchedule: ...  # noqa: D102

    @property
    def model(self) -> FlatModel: ...  # noqa: D102


def why_dsgd_theory_fails(training: Training, *, despite: tuple[Gap, ...] = ()) -> str:
    """Return why D-SGD theory does not cover a run, ignoring the gaps in ``despite``.

    The result is a phrase that follows "trained with", or "" if the run is covered.
    """
    found = deviations_from_dsgd(training.config, training.schedule, training.model)
    if getattr(training, "joins", ()):
        found["joins"] = "a peer that joined during training"
    if any(event.kind == "settings" for event in getattr(training, "events", ())):
        found["changes"] = "settings that changed after its first rounds"
    return " and ".join(why for gap, why in found.items() if gap not in despite)


def deviations_from_dsgd(
    config: SimulationConfig,
    network: TopologySchedule | None = None,
    model: FlatModel | None = None,
) -> dict[Gap, str]:
    """Return all deviations from D-SGD, as gap -> phrase that follows "trained with".

    ``tracker`` is gradient tracking, ``noise`` is private gossip and ``trainer`` is any
    other algorithm. ``network`` and ``model`` are checked if they are given.
    """
    found: dict[Gap, str] = {}
    kind: type = type(config.trainer)
    if kind is not DSgd:
        name = trainers.find(config.trainer) or kind.__name__
        found[_RELATIVES.get(kind, "trainer")] = f"trainer {name}"
    if not config.local.known:
        found["steps"] = "local steps run by external code"
    if config.precision != "full":  # the rounding of gradients has no known bound
        found["rounding"] = f"precision={config.precision!r}"
    if config.local.augmented:  # the steps do not descend on the peers' objectives
        found["augmentation"] = f"augmented images ({config.local.augmented})"
    if config.peer_weighting not in ("uniform", "size"):
        found["updates"] = f"peer_weighting={config.peer_weighting!r}"
    if byzantine_peers(config):
        found["lies"] = "Byzantine peers"
    if network is None and config.schedule is not None and config.schedule.n:
        network = config.schedule
    if network is not None and network.stochastic != "doubly":
        found["weights"] = f"weights that are {network.stochastic} stochastic only"
    if config.local_layers:
        found["averaging"] = "local_layers, which are not averaged"
    elif model is not None and model.mix_block is not None:
        found["averaging"] = "a model with a custom averaging rule"
    return found


def byzantine_peers(config: SimulationConfig) -> list[int]:
    """Return the Byzantine peers of a configuration, ascending."""
    lying = [one for one in config.faults.models if getattr(one, "lies", False)]
    return sorted({cast(int, peer) for one in lying for peer in one.peers_named()})


def byzantine_assumptions(
    config: SimulationConfig, topology: Topology
) -> Iterator[Assumption]:
    """Yield the assumption that all guarantees need while Byzantine peers remain.

    Forgetting a Byzantine peer's samples does not make it honest, and it still forwards
    models.
    """
    staying = [peer for peer in byzantine_peers(config) if peer not in topology.left]
    if not staying:
        return
    yield Assumption(
        name="peers that lied follow the protocol",
        value=", ".join(format_peer(topology.labels, peer) for peer in staying[:8])
        + (f", … ({len(staying)})" if len(staying) > 8 else ""),
        source="assumed",
        state="unknown",
        note="their sums, their noise and what they forward are assumed to be "
        "correct, and they are assumed not to reintroduce anything that they "
        "held before the request",
    )
