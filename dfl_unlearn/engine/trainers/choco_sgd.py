r"""CHOCO-SGD: gossip with compressed messages and error feedback.

Every peer has a *public* model :math:`\hat x_i`, of which its neighbours hold copies.
After its local steps it sends :math:`q_i = Q(x_i - \hat x_i)` for a compression Q, and

.. math:: \hat x_i \leftarrow \hat x_i + q_i, \qquad
    x_i \leftarrow x_i + \gamma \sum_j W_{ij} (\hat x_j - \hat x_i).

The compression error remains in :math:`x_i - \hat x_i` and is sent later. The peers'
mean is preserved for any Q. Without compression and with :math:`\gamma = 1` this is
D-SGD.

All copies of a public model are equal as long as every message arrives, so the
simulator stores and mixes a single copy, and counts the size of q as the communication
cost. Settings in which the copies would differ are rejected. As in the paper, public
models start at 0, except with common initial parameters, which all peers know without a
message.

References:
    Koloskova, Stich and Jaggi (2019), Decentralized stochastic optimization and gossip
    algorithms with compressed communication.
"""

from dataclasses import dataclass
from typing import ClassVar, Literal

from dfl_unlearn._core import validate
from dfl_unlearn.engine.config import SimulationConfig, trainers
from dfl_unlearn.engine.trainers.compression_operators import (
    Compressor,
    Qsgd,
    RandomK,
    Sign,
    TopK,
)
from dfl_unlearn.engine.trainers.interface import (
    ChunkWork,
    Form,
    Report,
    Rows,
    check_unused_settings,
)
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.topology.graph import Topology


@trainers.register("choco-sgd")
@dataclass(frozen=True, kw_only=True)
class ChocoSgd:
    """CHOCO-SGD: sparsified or quantized messages with error feedback.

    For P parameters, a message of ``top-k`` holds k values and their indices or a bit
    mask, whichever is shorter. ``random-k`` sends k values and a 16-byte seed, ``qsgd``
    P times ``bits`` bits and the norm, and ``sign`` P bits and a scale. Each message
    also has a 96-byte header, and no entropy coding is assumed. ``qsgd`` and ``sign``
    use one scale for the whole model, so large models need more bits or converge
    slowly.

    A missed message would leave a neighbour's copy of a model permanently wrong, and
    retransmission is not simulated. Message loss, delays, churn, crashes and
    time-varying topologies are therefore rejected, as are directed topologies, a server
    and ``local_layers``. Stragglers, duplicates and reordering are supported.

    Exact influence needs ``random-k``, which is linear. ``top-k`` makes discrete
    choices; once one differs, the two runs of the mode ``leave_out`` diverge by more
    than the direct influence. The mode ``mixing_power`` ignores compression.

    The supported attacks are ``sign-flip`` and ``label-flip``.

    Attributes:
        compression: ``top-k`` sends the largest entries, ``random-k`` random entries,
            ``qsgd`` all entries with stochastic rounding, and ``sign`` their signs.
        share: Fraction of the entries sent by ``top-k`` and ``random-k``, in (0, 1];
            rounded to a number of entries, at least one.
        bits: Bits per entry for ``qsgd``, including the sign; 2 to 16.
        consensus_rate: Consensus step size gamma, in (0, 1]. None uses a conservative
            value for the compression, found empirically. Raise it if peers agree too
            slowly, and lower it if ``run.history.consensus`` grows.

    Example:
        >>> from dfl_unlearn import ChocoSgd
        >>> ChocoSgd(compression="top-k", share=0.01).message_bytes(10_000, 4)
        575
    """

    compression: Literal["top-k", "random-k", "qsgd", "sign"] = "top-k"
    share: float = 0.1
    bits: int = 8
    consensus_rate: float | None = None

    form: ClassVar[Form] = "atc"
    slots: ClassVar[tuple[str, ...]] = ("public",)
    mixed: ClassVar[tuple[str, ...]] = ("public",)
    gossips_when_idle: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Validate the settings."""
        validate.one_of(
            ("top-k", "random-k", "qsgd", "sign"), compression=self.compression
        )
        validate.number(share=self.share, above=0, at_most=1)
        validate.integer(bits=self.bits, at_least=2, at_most=16)
        if self.consensus_rate is not None:
            validate.number(consensus_rate=self.consensus_rate, above=0, at_most=1)
        check_unused_settings(
            self, "compression", share=("top-k", "random-k"), bits=("qsgd",)
        )

    @property
    def compressor(self) -> Compressor:
        """The compression operator Q."""
        known: dict[str, Compressor] = {
            "top-k": TopK(self.share),
            "random-k": RandomK(self.share),
            "qsgd": Qsgd(self.bits),
            "sign": Sign(),
        }
        return known[self.compression]

    @property
    def linear(self) -> bool:
        """Whether a message is a linear function of the models."""
        return self.compression == "random-k"

    def rate_for(self, size: int) -> float:
        """Return the consensus step size for a model with ``size`` parameters."""
        return self.consensus_rate or self.compressor.conservative_consensus_step(size)

    def message_bytes(self, size: int, item_size: int) -> int:
        """Return a message's payload in bytes, including indices, seed or scale."""
        return self.compressor.nbytes(size, item_size)

    def check(self, config: SimulationConfig) -> None:
        """Reject settings under which the copies of a public model would differ.

        Args:
            config: The other settings.

        Raises:
            InvalidArgumentError: If a setting is unsupported.
        """
        if config.schedule is not None:
            raise InvalidArgumentError(
                "schedule: must be None for choco-sgd (a new neighbour lacks the "
                "earlier messages, to which a compressed one is added), got "
                f"{type(config.schedule).__name__}; use a fixed topology, or d-sgd"
            )
        if found := config.faults.besides(_SERVED):
            raise InvalidArgumentError(
                f"faults.models: must be among {', '.join(_SERVED)} for choco-sgd "
                "(every message has to arrive in its round, and be a compressed one), "
                f"got {', '.join(found)}; leave that out, or use d-sgd"
            )
        if config.local_layers:
            raise InvalidArgumentError(
                "local_layers: must be empty for choco-sgd, which compresses whole "
                f"models, got {validate.safe_repr(config.local_layers)}; use d-sgd"
            )

    def check_network(self, topology: Topology) -> None:
        """Reject a server, and asymmetric weights, which the proof does not cover.

        Args:
            topology: The communication graph.

        Raises:
            InvalidArgumentError: If it has a server or asymmetric weights.
        """
        if topology.server:
            raise InvalidArgumentError(
                "topology: must be a network of peers for choco-sgd, got 'server', "
                "whose sum of compressed messages is not compressed; use 'complete'"
            )
        if abs(topology.weights - topology.weights.T).max() > 1e-10:
            raise InvalidArgumentError(
                "topology: must have symmetric weights for choco-sgd, got asymmetric "
                "ones; use an undirected graph with the default mixing, or push-sum"
            )

    def start(self, rows: Rows, work: ChunkWork, t: int) -> None:
        """Publish common initial parameters; any others must still be sent."""
        if t == 0 and work.config.common_init:
            rows["public"].copy_(rows["params"])

    def before(self, rows: Rows, work: ChunkWork, t: int) -> Report | None:
        """Take the local steps, and add the message to the public model."""
        report = work.steps(t, rows["params"], rows)
        unsent = rows["params"] - rows["public"]
        rows["public"].add_(self.compressor(unsent, lambda: work.draws(t)))
        return report

    def after(self, old: Rows, new: Rows, work: ChunkWork, t: int) -> Report | None:
        """Apply the consensus step to the differences between public models."""
        pull = new["public"].sub_(old["public"])
        new["params"].add_(pull.mul_(self.rate_for(pull.shape[1])))
        new["public"].copy_(old["public"])
        return None


_SERVED = ("straggler", "duplicate", "reorder", "sign-flip", "label-flip")
