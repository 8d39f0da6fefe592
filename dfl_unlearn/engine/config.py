"""What changes results, and apart from it what changes speed only."""

import math
import re
from bisect import bisect_right
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Literal, get_args

import numpy as np
import torch
from numpy.typing import NDArray

from dfl_unlearn._base import validate
from dfl_unlearn._base.assumption import Assumption
from dfl_unlearn._base.limits import MAX_ROUNDS
from dfl_unlearn.accounting.ledger import PrivacyBudget
from dfl_unlearn.engine.failures.plan import FaultPlan
from dfl_unlearn.engine.failures.rounds import check_faults
from dfl_unlearn.engine.messages.clock import NetworkClock
from dfl_unlearn.engine.rounds.optimizer import check_optimizer, optimizer_name
from dfl_unlearn.engine.rounds.rates import Schedule, check_lr_steps, steps_of
from dfl_unlearn.engine.trainers.contract import PrivateSteps, Trainer
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.record.plan import RecordPlan
from dfl_unlearn.registry import Registry
from dfl_unlearn.topology.changing.listed import ListedNetworks
from dfl_unlearn.topology.graph import TopologySchedule

KernelName = Literal[
    "auto",
    "probe",
    "stacked",
    "convolutional",
    "compiled",
    "vmap",
    "loop",
    "ghost",
    "recurrent",
    "attention",
    "channels-last",
]

trainers: Registry[Trainer] = Registry(
    "trainers", packages=("dfl_unlearn.engine.trainers",)
)
foreign: Registry[Any] = Registry(
    "foreign", packages=("dfl_unlearn.flower.steps", "dfl_unlearn.flower.serving")
)
"""Local steps and trainers that run others' code, by their names in folders.

Each has a ``trusted`` assumption, and a class method ``stored`` that makes it of a
folder's fields without running that code. Reading this registry imports Flower.
"""


def _default_trainer() -> Trainer:
    return trainers.build("d-sgd")


@dataclass(frozen=True, kw_only=True)
class LocalSteps:
    """Gradient steps that every peer takes in one round.

    Attributes:
        epochs: Passes over the peer's own rows per round; None counts ``steps``.
        steps: Gradient steps per round where ``epochs`` is None.
        batch_size: Rows per step; None is the full batch.
        learning_rate: Step size of the first round.
        lr_schedule: ``constant``; ``cosine`` falls to almost 0 at the last round;
            ``inverse_sqrt`` divides by sqrt(1 + round).
        momentum: Heavy-ball momentum, in [0, 1).
        weight_decay: Added times the parameters to each gradient; unlike the model's
            ``l2`` it is not part of the objective. Optimizers that treat it in another
            way, such as ``adamw``, do so.
        clip_norm: Bound on the L2 norm of every sample's gradient (data term).
        optimizer: ``sgd``, or another one of ``torch.optim`` by its name or class, e.g.
            ``adam`` or ``adamw``; ``nesterov`` is SGD with Nesterov's momentum. Its
            state stays at the peer.
        optimizer_options: Its arguments, e.g. ``{"betas": (0.9, 0.99)}``.
        warmup: First rounds in which the step size grows evenly to its full size.
        lr_steps: Pairs of a round and a factor: from that round on the step size is
            multiplied by it, instead of earlier ones. ``scheduled`` makes them of a
            function or of a scheduler of torch.
        cosine_rounds: Round at which ``cosine`` has fallen; None is the run's last.
        known: Whether these fields say all that the steps do. False in a subclass whose
            steps are taken by other code; no bound may then be made of them.
    """

    epochs: float | None = None
    steps: int = 1
    batch_size: int | None = 32
    learning_rate: float = 0.1
    lr_schedule: Literal["constant", "cosine", "inverse_sqrt"] = "constant"
    momentum: float = 0.0
    weight_decay: float = 0.0
    clip_norm: float | None = None
    optimizer: str = "sgd"
    optimizer_options: Mapping[str, Any] = field(default_factory=dict, hash=False)
    warmup: int = 0
    lr_steps: tuple[tuple[int, float], ...] = ()
    cosine_rounds: int | None = None

    known: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Check the fields."""
        if self.epochs is not None:
            validate.number(epochs=self.epochs, above=0, at_most=1e4)
            if self.steps != 1:
                raise InvalidArgumentError(
                    f"steps: must stay at its default 1 when epochs is given, got "
                    f"{self.steps}; drop one of the two"
                )
        validate.integer(steps=self.steps, at_least=1, at_most=100_000)
        if self.batch_size is not None:
            validate.integer(
                batch_size=self.batch_size, at_least=1, at_most=1_000_000_000
            )
        validate.number(learning_rate=self.learning_rate, above=0)
        own: object = self.lr_schedule
        if callable(own) or hasattr(own, "get_last_lr"):
            raise InvalidArgumentError(
                f"lr_schedule: must be a name, got a {type(own).__name__}; for one of "
                "your own use LocalSteps(...).scheduled(schedule, rounds)"
            )
        validate.one_of(
            ("constant", "cosine", "inverse_sqrt"), lr_schedule=self.lr_schedule
        )
        validate.number(momentum=self.momentum, at_least=0, below=1)
        validate.number(weight_decay=self.weight_decay, at_least=0)
        if self.clip_norm is not None:
            validate.number(clip_norm=self.clip_norm, above=0)
        object.__setattr__(self, "optimizer", optimizer_name(self.optimizer))
        check_optimizer(self.optimizer, self.optimizer_options, self.weight_decay)
        if self.optimizer != "sgd" and self.momentum:
            raise InvalidArgumentError(
                f"momentum: must be 0 with optimizer={self.optimizer!r}, got "
                f"{self.momentum:g}; give what it has instead in optimizer_options"
            )
        validate.integer(warmup=self.warmup, at_least=0, at_most=MAX_ROUNDS)
        check_lr_steps(self.lr_steps)
        if self.cosine_rounds is not None:
            validate.integer(
                cosine_rounds=self.cosine_rounds, at_least=1, at_most=MAX_ROUNDS
            )
            if self.lr_schedule != "cosine":
                raise InvalidArgumentError(
                    f"cosine_rounds: must be None with lr_schedule="
                    f"{self.lr_schedule!r}, got {self.cosine_rounds}; use cosine"
                )

    def check(self, config: "SimulationConfig") -> None:
        """Accept any other settings; steps that are not ``known`` refuse some."""

    def scheduled(self, schedule: Schedule, rounds: int) -> "LocalSteps":
        """Return the same steps with a schedule of your own as ``lr_steps``.

        Args:
            schedule: Gives the factor on ``learning_rate`` for a round, counted from 0;
                or a scheduler of torch, whose own rates are taken, one step a round.
                The factor 0 becomes 1e-12.
            rounds: For how many rounds; later ones keep the last factor.

        Returns:
            The steps; ``warmup`` and ``lr_schedule`` act on top.

        Example:
            >>> LocalSteps().scheduled(lambda t: 0.5 ** (t // 10), 30).lr_steps
            ((10, 0.5), (20, 0.25))
        """
        steps = steps_of(schedule, rounds, rate=self.learning_rate)
        return replace(self, lr_steps=steps)

    @property
    def plain(self) -> bool:
        """Whether a step is the gradient times the rate, as theory has it."""
        return self.known and self.optimizer == "sgd" and self.momentum == 0

    @property
    def rates(self) -> str:
        """How the step size changes in words; ``constant`` where it does not."""
        more = ("with warm-up", self.warmup > 1), ("in steps", bool(self.lr_steps))
        return " ".join([self.lr_schedule, *(word for word, there in more if there)])

    def rate(self, t: int, rounds: int) -> float:
        """Return the step size of round t.

        Args:
            t: Round, counted from 0; rounds past the end keep the last one's rate.
            rounds: Planned length of the run.

        Returns:
            The learning rate.
        """
        t = min(t, rounds - 1)
        rate = self.learning_rate
        if begun := bisect_right(self.lr_steps, (t, math.inf)):
            rate *= self.lr_steps[begun - 1][1]
        if t < self.warmup:
            return rate * (t + 1) / self.warmup
        if self.lr_schedule == "cosine":
            left = max((self.cosine_rounds or rounds) - self.warmup, 1)
            done = min(t - self.warmup, left - 1)
            return rate * 0.5 * (1 + math.cos(math.pi * done / left))
        if self.lr_schedule == "inverse_sqrt":
            return rate / math.sqrt(1 + t)
        return rate

    def batches(self, sizes: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the number of batches in one epoch of peers of the given sizes."""
        if self.batch_size is None:
            return np.ones_like(sizes)
        return -(-sizes // self.batch_size)

    def per_round(self, sizes: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return how many steps each peer takes in a round.

        Args:
            sizes: Stored rows per peer, shape ``(N,)``.

        Returns:
            At least 1 each, shape ``(N,)``; ``epochs`` times the batches of an epoch,
            rounded to the nearest step.
        """
        if self.epochs is None:
            return np.full_like(sizes, self.steps)
        passes = np.rint(self.epochs * self.batches(sizes)).astype(np.int64)
        steps: NDArray[np.int64] = np.maximum(passes, 1)
        return steps


@dataclass(frozen=True, kw_only=True)
class SimulationConfig:
    """Everything besides topology, data and model that changes a run's results.

    Attributes:
        rounds: Gossip rounds T.
        seed: Seed of every draw of the run.
        trainer: The training iteration, e.g. ``DSgd()``.
        local: Local gradient steps of a round.
        peer_weighting: ``uniform`` gives every peer's mean loss the same weight;
            ``size`` weights it by the peer's number of rows, as if data were pooled.
            ``updates`` gives that weight to the change that a peer's local steps made
            instead of to each gradient, as federated averaging does.
        schedule: Networks that change with the round; None is the topology itself.
            A function of the round stands for ``ListedNetworks.of(function, rounds)``.
        faults: What goes wrong in the simulated network; nothing by default.
        record: What training writes down.
        common_init: Whether all peers start from the same parameters.
        dtype: Type of the training arithmetic.
        device: Where the peers' parameters lie: ``cpu``, ``cuda`` or ``cuda:<k>``. Both
            give the same batches, and results that agree as far as the type does.
        block_peers: Peers per unit of work; part of the run's identity.
        chunk_peers: Peers trained together in cache; ``auto`` is 16, on a GPU 1024.
        threads: Threads of the linear algebra; changes the last bits of results. Those
            of the kernel ``compiled`` share the peers and change none.
        kernel: What computes local steps; ``auto`` chooses by the model and the size of
            a round, never by timing. ``compiled`` is the fastest for most perceptrons
            and convolutional networks, and needs a C compiler. ``stacked``,
            ``convolutional``, ``vmap``, ``recurrent``, ``attention``,
            ``channels-last``, ``ghost`` and ``loop``: see docs/kernels.md. ``probe``
            times all that suit the model before the first round and puts the fastest
            one's name here, so that two such runs may differ in the last bits.
        evaluate_every: Rounds between evaluations; 0 evaluates only at the end.
        evaluate_rows: Most test rows of these evaluations, >= 1, evenly spaced by
            label; or ``all``. None takes all up to 20 million answers (peers times
            rows) and a part above (``data.sample``); scores of more than 2,000 peers
            are then estimated from 128 rows (``engine.scoring.estimate``). Parameters
            of a round and the metrics of a request do not depend on it.
        privacy_budget: Caps that the ledger enforces.
        clock: How fast the peers and their lines are, for simulated time. It changes
            parameters only under event-driven trainers, whose events it orders.
        patience: Evaluations without a better test score after which training stops.
            The run is then that of the best one, as if ``rounds`` had been its number.
            None trains all rounds.
        local_layers: Names of the model's layers or parameters, e.g. ``("head",)``,
            that stay at each peer and are never averaged: personalized models. Their
            own part of influence does not travel; protocols that give all peers one
            model refuse such a run.
    """

    rounds: int = 100
    seed: int = 0
    trainer: Trainer = field(default_factory=_default_trainer)
    local: LocalSteps = field(default_factory=LocalSteps)
    peer_weighting: Literal["uniform", "size", "updates"] = "uniform"
    schedule: TopologySchedule | None = None
    faults: FaultPlan = field(default_factory=FaultPlan)
    record: RecordPlan = field(default_factory=RecordPlan)
    common_init: bool = True
    dtype: Literal["float32", "float64"] = "float32"
    device: str = "cpu"
    block_peers: int = 16
    chunk_peers: int | Literal["auto"] = "auto"
    threads: int = 1
    kernel: KernelName = "auto"
    evaluate_every: int = 10
    privacy_budget: PrivacyBudget = field(default_factory=PrivacyBudget)
    clock: NetworkClock = field(default_factory=NetworkClock)
    patience: int | None = None
    local_layers: tuple[str, ...] = ()
    evaluate_rows: int | Literal["all"] | None = None

    def __post_init__(self) -> None:
        """Check the fields."""
        validate.integer(rounds=self.rounds, at_least=1, at_most=MAX_ROUNDS)
        if callable(self.schedule) and not hasattr(self.schedule, "at"):
            listed = ListedNetworks.of(self.schedule, self.rounds)
            object.__setattr__(self, "schedule", listed)
        validate.integer(seed=self.seed, at_least=0, at_most=2**63 - 1)
        validate.of_type(Trainer, why="e.g. DSgd(form='atc')", trainer=self.trainer)
        validate.of_type(LocalSteps, local=self.local)
        validate.one_of(
            ("uniform", "size", "updates"), peer_weighting=self.peer_weighting
        )
        validate.of_type(FaultPlan, faults=self.faults)
        validate.of_type(RecordPlan, record=self.record)
        validate.of_type(bool, common_init=self.common_init)
        validate.one_of(("float32", "float64"), dtype=self.dtype)
        validate.of_type(str, device=self.device)
        if not re.fullmatch(r"cpu|cuda(:[0-9]{1,3})?", self.device):
            raise InvalidArgumentError(
                f"device: must be 'cpu', 'cuda' or 'cuda:<number>', got "
                f"{self.device[:40]!r}"
            )
        validate.integer(block_peers=self.block_peers, at_least=1)
        if self.chunk_peers != "auto":
            validate.integer(chunk_peers=self.chunk_peers, at_least=1)
        validate.integer(threads=self.threads, at_least=1, at_most=1024)
        validate.one_of(get_args(KernelName), kernel=self.kernel)
        validate.integer(evaluate_every=self.evaluate_every, at_least=0)
        if isinstance(self.evaluate_rows, str):
            validate.one_of(("all",), evaluate_rows=self.evaluate_rows)
        elif self.evaluate_rows is not None:
            validate.integer(evaluate_rows=self.evaluate_rows, at_least=1)
        validate.of_type(PrivacyBudget, privacy_budget=self.privacy_budget)
        validate.of_type(NetworkClock, clock=self.clock)
        self.local.check(self)
        self.trainer.check(self)
        if self.patience is not None:
            _check_patience(self)
        validate.of_type(tuple, why='e.g. ("head",)', local_layers=self.local_layers)
        for name in self.local_layers:
            validate.of_type(str, local_layers=name)
        if self.local_layers and self.private is not None:
            raise InvalidArgumentError(
                "local_layers: must be empty with private training, got "
                f"{validate.show(self.local_layers)}; its account is for whole models"
            )
        if self.faults:
            check_faults(self.faults, self)

    @property
    def private(self) -> PrivateSteps | None:
        """How the trainer's steps hide single records; None if they do not."""
        found: PrivateSteps | None = getattr(self.trainer, "private", None)
        return found

    @property
    def chosen(self) -> Assumption | None:
        """What claims on rows rest on where these chose the number of rounds."""
        if self.patience is None:
            return None
        return Assumption(
            name="number of rounds",
            value=self.rounds,
            source="assumed",
            state="unknown",
            note="early stopping chose it by models that the forgotten rows were in; "
            "give rounds without patience for a claim that does not rest on it",
        )

    @property
    def trusted(self) -> tuple[Assumption, ...]:
        """What claims about training take on trust of code that is not the engine's."""
        found = (getattr(part, "trusted", None) for part in (self.local, self.trainer))
        return tuple(each for each in found if isinstance(each, Assumption))

    @property
    def clip_norm(self) -> float | None:
        """Bound on every sample's gradient: the trainer's own, else ``local``'s."""
        return self.local.clip_norm if self.private is None else self.private.clip_norm

    @property
    def torch_dtype(self) -> torch.dtype:
        """The training type as torch knows it."""
        return torch.float64 if self.dtype == "float64" else torch.float32

    @property
    def blas_threads(self) -> int:
        """Threads of the linear algebra in training; waiting ones take time."""
        return 1 if self.kernel == "compiled" else self.threads

    @property
    def item_size(self) -> int:
        """Bytes of one number of the training arithmetic."""
        return 8 if self.dtype == "float64" else 4


def _check_patience(config: SimulationConfig) -> None:
    """Refuse early stopping where it cannot give the run of fewer rounds."""
    validate.integer(patience=config.patience, at_least=1)
    reasons = {
        "evaluate_every=0": config.evaluate_every == 0,
        "private training, whose rounds are charged in advance": config.private
        is not None,
    }
    for reason, applies in reasons.items():
        if applies:
            raise InvalidArgumentError(
                f"patience: must be None with {reason}, got {config.patience}; change "
                "one of the two"
            )


@dataclass(frozen=True, kw_only=True)
class ExecutionConfig:
    """What changes speed and display only, never results; not hashed.

    Attributes:
        engine: ``inline`` trains in this process; ``ray`` on worker processes; ``auto``
            starts inline and moves to Ray where measured rounds say that it pays.
        workers: Ray workers; each owns whole blocks of peers, so there are never more
            than blocks. With ``auto``, 1 means one per core.
        checkpoint_every: Rounds between checkpoints in the run folder; ``auto`` is one
            about every 30 seconds.
        keep: Checkpoints that stay in the run folder.
        max_block_retries: Times that a block's worker is replaced in one round.
        block_timeout_s: Seconds that a round may take before it counts as lost.
        stall_timeout_s: Seconds without any finished block after which the run ends.
        max_wall_s: Seconds after which training stops with a checkpoint; None never.
        ray_address: ``host:port`` of a running Ray cluster to join; None starts Ray on
            this machine.
        ray_allow_remote: Permission to send code and data to other machines, which a
            cluster needs, also one on this machine.
        progress: Whether to show a progress bar (on a terminal) or plain lines.
        allow_large: Whether to start although the estimated memory is above 80 % of
            what is available.
    """

    engine: Literal["inline", "ray", "auto"] = "inline"
    workers: int = 1
    checkpoint_every: int | Literal["auto"] = "auto"
    keep: int = 2
    max_block_retries: int = 5
    block_timeout_s: float = 600.0
    stall_timeout_s: float = 900.0
    ray_address: str | None = None
    ray_allow_remote: bool = False
    max_wall_s: float | None = None
    progress: bool = False
    allow_large: bool = False

    def __post_init__(self) -> None:
        """Check the fields."""
        validate.one_of(("inline", "ray", "auto"), engine=self.engine)
        validate.integer(workers=self.workers, at_least=1, at_most=1024)
        if self.engine == "inline" and self.workers != 1:
            raise InvalidArgumentError(
                f"workers: must be 1 with engine='inline', got {self.workers}; use "
                "engine='ray' or 'auto'"
            )
        if self.checkpoint_every != "auto":
            validate.integer(checkpoint_every=self.checkpoint_every, at_least=1)
        validate.integer(keep=self.keep, at_least=1)
        if self.max_wall_s is not None:
            validate.number(max_wall_s=self.max_wall_s, above=0)
        validate.integer(max_block_retries=self.max_block_retries, at_least=0)
        validate.number(block_timeout_s=self.block_timeout_s, above=0)
        validate.number(stall_timeout_s=self.stall_timeout_s, above=0)
        validate.of_type(bool, ray_allow_remote=self.ray_allow_remote)
        if self.ray_address is not None:
            _check_address(self.ray_address, self.engine)
        validate.of_type(bool, progress=self.progress, allow_large=self.allow_large)


def _check_address(address: str, engine: str) -> None:
    validate.of_type(str, ray_address=address)
    if engine == "inline":
        raise InvalidArgumentError(
            f"ray_address: must be None with engine='inline', got {address[:200]!r}; "
            "use engine='ray'"
        )
    if not re.fullmatch(r"(\[[0-9a-fA-F:.]+\]|[A-Za-z0-9.-]+):[0-9]{1,5}", address):
        raise InvalidArgumentError(
            f"ray_address: must be host:port of a running cluster, got "
            f"{address[:200]!r}; 'auto' and ray:// are not offered"
        )
