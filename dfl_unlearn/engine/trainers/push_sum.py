r"""Stochastic gradient push: gossip on directed topologies.

A peer that only sends cannot make the weights doubly stochastic. Each peer therefore
holds a mass w, initially 1, which is mixed like its model and divides out the
imbalance. With column-stochastic weights A, local work :math:`L_j` and models z,

.. math:: w_i^+ = \sum_j A_{ij} w_j, \qquad
          z_i^+ = \frac{1}{w_i^+} \sum_j A_{ij} \bigl(w_j z_j + L_j(z_j) - z_j\bigr).

The papers store :math:`x = w z`; here ``params`` is z, the peer's model. Mixing
preserves the sum of the x, so all peers' data have equal weight. With doubly stochastic
weights w stays 1, and this is ``d-sgd``.

References:
    Nedic and Olshevsky (2016), Stochastic gradient-push for strongly convex functions
    on time-varying directed graphs.
    Assran, Loizou, Ballas and Rabbat (2019), Stochastic gradient push for distributed
    deep learning.
"""

from dataclasses import dataclass, replace
from typing import ClassVar, Literal

from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn.engine.config import SimulationConfig, trainers
from dfl_unlearn.engine.trainers.interface import ChunkWork, Report, Rows
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.mixing import out_degree

MASS = "mass"
FLOOR = 1e-20
"""Minimum mass at the start of a round, so that float32 can represent w z."""


@trainers.register("push-sum")
@dataclass(frozen=True, kw_only=True)
class PushSum:
    """Stochastic gradient push: local steps and gossip on a directed topology.

    ``rr-du`` and the solver ``token`` of ``fast-retrain`` pass a model from peer to
    peer, and need an undirected topology.

    Attributes:
        least_mass: A local step on a model of mass w is amplified by 1/w, and a peer
            that receives little has little mass. Below this mass, in [0, 1], steps are
            not amplified further, so the peer's data have less weight. 0 gives the
            published method.

    Example:
        >>> import networkx as nx
        >>> from dfl_unlearn import PeerData, PushSum, SimulationConfig, simulate
        >>> arcs = nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)])
        >>> data = PeerData.load("gaussian-classes", peers=3)
        >>> run = simulate(arcs, data, "logistic", SimulationConfig(trainer=PushSum()))
        >>> [round(float(w), 2) for w in run.state.slots["mass"]]
        [1.0, 0.67, 1.33]
    """

    least_mass: float = 0.0

    form: ClassVar[Literal["atc"]] = "atc"
    slots: ClassVar[tuple[str, ...]] = (MASS,)
    numbers: ClassVar[tuple[str, ...]] = (MASS,)
    mixed: ClassVar[tuple[str, ...]] = ("params", MASS)
    gossips_when_idle: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Validate the settings."""
        validate.number(least_mass=self.least_mass, at_least=0, at_most=1)

    def check(self, config: SimulationConfig) -> None:
        """Reject settings under which mass would be lost or miscounted.

        Args:
            config: The other settings.

        Raises:
            InvalidArgumentError: If a setting is incompatible with this trainer.
        """
        faults = config.faults
        if faults.delay is not None or faults.crashes:
            raise InvalidArgumentError(
                "faults.models: must keep all mass at the peers for push-sum, got "
                f"{'a crash' if faults.crashes else 'a delay'}; use message-loss, "
                "stragglers, or peers that go down and come up again"
            )
        if faults.loses_messages and faults.weight_policy != "push_sum":
            raise InvalidArgumentError(
                "faults.weight_policy: must be 'push_sum' for push-sum, got "
                f"{faults.weight_policy!r}; with it a sender keeps what does not arrive"
            )
        if config.local_layers:
            raise InvalidArgumentError(
                "local_layers: must be empty for push-sum, whose mass is that of whole "
                f"models, got {validate.safe_repr(config.local_layers)}; use d-sgd"
            )

    def network(self, topology: Topology) -> Topology:
        """Return the topology, with ``out-degree`` weights unless columns sum to 1."""
        if topology.stochastic != "row" and topology.weights.sum(axis=1).all():
            return topology
        weights = out_degree(topology.graph)
        return replace(topology, weights=weights, stochastic="column")

    def step_share(self, mass: Tensor) -> Tensor | float:
        """Return the factor on the local update implied by ``least_mass``."""
        return (mass / self.least_mass).clamp(max=1) if self.least_mass else 1.0

    def start(self, rows: Rows, work: ChunkWork, t: int) -> None:
        """Initialize every peer's mass to 1."""
        rows[MASS].fill_(1.0)

    def before(self, rows: Rows, work: ChunkWork, t: int) -> Report | None:
        """Take the local steps and replace the model by the mass-weighted value."""
        params, mass = rows["params"], rows[MASS].clamp_(min=FLOOR)
        old = params.clone()
        report = work.steps(t, params, rows)
        params.sub_(old).mul_(self.step_share(mass)).add_(old.mul_(mass))
        return report

    def after(self, old: Rows, new: Rows, work: ChunkWork, t: int) -> Report | None:
        """Divide the mixed value by the mixed mass."""
        new["params"].div_(new[MASS])
        return None
