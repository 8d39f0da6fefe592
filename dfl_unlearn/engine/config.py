"""Simulation settings, which affect results, and execution settings, which do not."""

import math
import re
from bisect import bisect_right
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any, ClassVar, Literal, cast, get_args

import numpy as np
import torch
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn._core.bfloat16 import Precision
from dfl_unlearn._core.placement import Placement
from dfl_unlearn._core.run_size_limits import MAX_ROUNDS
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyBudget
from dfl_unlearn.engine.failures.byzantine import MessageAttack
from dfl_unlearn.engine.failures.plan import FaultPlan, as_fault_plan
from dfl_unlearn.engine.messages.compute_and_link_speeds import NetworkClock
from dfl_unlearn.engine.record.plan import RecordPlan
from dfl_unlearn.engine.rounds.learning_rate_tables import (
    Schedule,
    check_lr_schedule_pairs,
    tabulate_schedule,
)
from dfl_unlearn.engine.rounds.optimizer_options import (
    check_optimizer,
    normalize_optimizer_name,
)
from dfl_unlearn.engine.trainers.interface import Trainer, check_trainer
from dfl_unlearn.engine.trainers.support import PrivateSteps, TrainerSupport
from dfl_unlearn.engine.unstated import is_unstated, unstated
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.registry import Registry
from dfl_unlearn.topology.graph import TopologySchedule
from dfl_unlearn.topology.time_varying.explicit_sequence import ListedNetworks

KernelName = Literal[
    "auto",
    "probe",
    "stacked",
    "compiled",
    "vmap",
    "loop",
    "ghost",
    "recurrent",
    "attention",
    "channels-last",
    "subgraph",
]
BFLOAT16_KERNELS = ("loop", "channels-last")

trainers: Registry[Trainer] = Registry(
    "trainers", packages=("dfl_unlearn.engine.trainers",)
)
foreign: Registry[Any] = Registry(
    "foreign",
    packages=(
        "dfl_unlearn.flower.client_as_local_update",
        "dfl_unlearn.flower.server_based_training",
    ),
)
"""Local steps and trainers that run third-party code, by their stored names.

Each has a ``trusted`` assumption and a class method ``stored`` that builds it from the
fields in a run folder without running that code. Reading this registry imports Flower.
"""


def _default_trainer() -> Trainer:
    return trainers.build("d-sgd")


@dataclass(frozen=True, kw_only=True)
class LocalSteps:
    """Settings of the local optimization that every peer runs in each round.

    Attributes:
        epochs: Passes over the peer's local data per round; None uses ``steps``.
        steps: Gradient steps per round if ``epochs`` is None.
        batch_size: Samples per step; None uses the full batch.
        learning_rate: Initial learning rate.
        lr_schedule: ``constant``; ``cosine``, which decays to almost 0 in the last
            round; or ``inverse_sqrt``, which divides by sqrt(1 + round).
        momentum: Heavy-ball momentum, in [0, 1).
        weight_decay: Coefficient of the parameters added to each gradient. Unlike the
            model's ``l2`` it is not part of the objective. Optimizers with their own
            rule, such as ``adamw``, apply that rule.
        clip_norm: Bound on the L2 norm of every per-sample gradient (data term).
        optimizer: ``sgd``, or another optimizer of ``torch.optim`` by name or class,
            e.g. ``adam`` or ``adamw``; ``nesterov`` is SGD with Nesterov momentum. The
            optimizer state stays local to the peer. ``adafactor``, ``lbfgs``, ``muon``
            and ``sparseadam`` are slower, because they run one peer at a time. ``muon``
            uses AdamW for parameters that are not matrices. ``lbfgs`` has no line
            search and resets its memory every round, so give it several ``steps``.
        optimizer_options: Optimizer arguments, e.g. ``{"betas": (0.9, 0.99)}``.
        warmup: Number of initial rounds over which the learning rate rises linearly.
        lr_steps: Pairs ``(round, factor)``. From that round on, the learning rate is
            multiplied by the factor, which replaces earlier factors. ``scheduled``
            builds them from a function or a torch scheduler.
        cosine_rounds: Round at which the cosine decay ends; None is the last round.
        crop_padding: Random crops: in every step, each image is padded by this many
            zeros on all sides and cropped to its size at a random position. Crops and
            flips depend only on the seed, peer, step and sample, so resuming,
            retraining and exact influence stay exact.
        flip: Whether to mirror each image horizontally with probability 1/2 in every
            step. Like crops, flips follow from the seed and apply only in local steps,
            including those of recovery rounds. Newton steps and their certificates
            refer to the minimizer on the unaugmented images. Bounds that need the
            objective's own gradients (rewinding, ``langevin``, ``fine-tune`` with an
            epsilon) are refused or become heuristic.
        reset_optimizer: Whether every round starts with a new optimizer, as in most
            FedAvg code. By default a peer keeps its momentum or Adam's moments.
        known: Whether these settings describe the steps completely. False in subclasses
            whose steps run in external code; no bound may then be derived from them.

    Example:
        >>> from dfl_unlearn import LocalSteps, SimulationConfig
        >>> local = LocalSteps(steps=5, batch_size=16, learning_rate=0.05, momentum=0.9)
        >>> config = SimulationConfig(rounds=20, local=local)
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
    crop_padding: int = 0
    flip: bool = False
    reset_optimizer: bool = False

    known: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Validate the settings."""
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
                f"lr_schedule: must be a name, got a {type(own).__name__}; for a "
                "custom schedule use LocalSteps(...).scheduled(schedule, rounds)"
            )
        validate.one_of(
            ("constant", "cosine", "inverse_sqrt"), lr_schedule=self.lr_schedule
        )
        validate.number(momentum=self.momentum, at_least=0, below=1)
        validate.number(weight_decay=self.weight_decay, at_least=0)
        if self.clip_norm is not None:
            validate.number(clip_norm=self.clip_norm, above=0)
        object.__setattr__(self, "optimizer", normalize_optimizer_name(self.optimizer))
        check_optimizer(self.optimizer, self.optimizer_options, self.weight_decay)
        if self.optimizer != "sgd" and self.momentum:
            raise InvalidArgumentError(
                f"momentum: must be 0 with optimizer={self.optimizer!r}, got "
                f"{self.momentum:g}; set the optimizer's equivalent in "
                "optimizer_options"
            )
        validate.integer(warmup=self.warmup, at_least=0, at_most=MAX_ROUNDS)
        check_lr_schedule_pairs(self.lr_steps)
        validate.integer(crop_padding=self.crop_padding, at_least=0)
        validate.of_type(bool, flip=self.flip, reset_optimizer=self.reset_optimizer)
        if self.cosine_rounds is not None:
            validate.integer(
                cosine_rounds=self.cosine_rounds, at_least=1, at_most=MAX_ROUNDS
            )
            if self.lr_schedule != "cosine":
                raise InvalidArgumentError(
                    f"cosine_rounds: must be None with lr_schedule="
                    f"{self.lr_schedule!r}, got {self.cosine_rounds}; use cosine"
                )

    def check(self, config: SimulationConfig) -> None:
        """Accept any configuration; subclasses that are not ``known`` reject some."""

    def scheduled(self, schedule: Schedule, rounds: int) -> LocalSteps:
        """Return a copy with a custom learning-rate schedule as ``lr_steps``.

        Only a scheduler's learning rates are used, and all parameter groups must have
        the same rate. A scheduler that also changes momentum or weight decay is
        refused, so give ``OneCycleLR`` and ``CyclicLR`` ``cycle_momentum=False``.

        Args:
            schedule: A function from the round (from 0) to a factor on
                ``learning_rate``, or a torch scheduler, which is stepped once per round
                and whose own rates are used. A factor of 0 becomes 1e-12.
            rounds: Number of rounds to tabulate; later rounds keep the last factor.

        Returns:
            The new settings; ``warmup`` and ``lr_schedule`` apply in addition.

        Example:
            >>> from dfl_unlearn import LocalSteps
            >>> LocalSteps().scheduled(lambda t: 0.5 ** (t // 10), 30).lr_steps
            ((10, 0.5), (20, 0.25))
        """
        steps = tabulate_schedule(schedule, rounds, rate=self.learning_rate)
        return replace(self, lr_steps=steps)

    @property
    def plain(self) -> bool:
        """Whether the steps are vanilla SGD without momentum, as the theory assumes."""
        return self.known and self.optimizer == "sgd" and self.momentum == 0

    @property
    def augmented(self) -> str:
        """Description of the data augmentation; "" if there is none."""
        crop = [f"crop_padding={self.crop_padding}"] if self.crop_padding else []
        return " and ".join([*crop, "flip=True"] if self.flip else crop)

    @property
    def rates(self) -> str:
        """Description of the learning-rate schedule; ``constant`` if there is none."""
        more = ("with warm-up", self.warmup > 1), ("in steps", bool(self.lr_steps))
        return " ".join([self.lr_schedule, *(word for word, there in more if there)])

    def rate(self, t: int, rounds: int) -> float:
        """Return the learning rate of round t.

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
        """Return the number of batches per epoch for peers of the given sizes."""
        if self.batch_size is None:
            return np.ones_like(sizes)
        return np.maximum(-(-sizes // self.batch_size), 1)

    def per_round(self, sizes: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return how many steps each peer takes in a round.

        Args:
            sizes: Stored samples per peer, shape ``(N,)``.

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
    """All settings besides topology, data and model that affect a run's results.

    What a configuration does not state comes from ``converging``, exactly as for the
    keywords of ``simulate``. This concerns ``rounds``, ``trainer``, ``local``,
    ``peer_weighting``, ``dtype`` and ``evaluate_every``. They hold placeholders until
    data and model are known, and ``run.config`` has the values that were used.
    ``SimulationConfig.plain`` leaves nothing to be chosen.

    Attributes:
        rounds: Number of gossip rounds T.
        seed: Seed of all random streams of the run, including its privacy noise. With
            None, a secret from the operating system keys that noise, and everything
            else follows seed 0.
        trainer: The training algorithm, e.g. ``DSgd()``.
        local: Local optimization in each round.
        peer_weighting: ``uniform`` gives every peer's mean loss the same weight;
            ``size`` weights it by the peer's number of samples, as if the data were
            pooled. ``updates`` applies that weight to the peer's local update instead
            of to each gradient, as FedAvg does. Private training counts the samples
            that a peer stored, even if some are forgotten.
        schedule: Time-varying topology; None uses the fixed topology. A function of the
            round is converted by ``ListedNetworks.of(function, rounds)``.
        faults: Simulated network faults and Byzantine peers; none by default. One
            fault, or a list of them, is converted to a ``FaultPlan``.
        record: Quantities to record during training.
        common_init: Whether all peers start from the same parameters.
        dtype: Floating-point type of training.
        precision: ``bfloat16`` runs the matrix products and convolutions of local steps
            in that type, by PyTorch's autocast. Parameters, the loss, updates, messages
            and evaluation stay in float32.
        device: Device of the peers' parameters: ``cpu``, ``cuda`` or ``cuda:<k>``, also
            as a ``torch.device``. All use the same batches, and results agree up to
            floating-point precision, except that torch's dropout layers draw other
            masks on a GPU.
        block_peers: Peers per unit of work; part of the run's identity.
        chunk_peers: Peers trained together in cache; ``auto`` is 16, and 1024 for the
            kernels that batch peers on a GPU. With an optimizer other than SGD, it
            has at most 2^24 parameters in all, or one peer.
        threads: Number of CPU threads in training, unlearning and evaluation; affects
            the last bits of results.
        kernel: Implementation of the local steps; all agree up to rounding. ``auto``
            chooses by the model and the planned work, never by timing, and the run
            keeps the choice in ``info["arithmetic"]``.
        evaluate_every: Rounds between evaluations; 0 evaluates only at the end.
        evaluate_rows: Maximum number (>= 1) of test samples in these evaluations,
            evenly spaced by label, or ``all``. With None, the last round uses all test
            samples and earlier rounds a small fixed subset, ``run.curve_test_set``.
            This setting affects neither the parameters of a round nor the metrics of a
            forget request.
        privacy_budget: Limits enforced by the privacy ledger.
        clock: Speeds of the peers and their connections, for simulated time. It affects
            parameters only with event-driven trainers, whose events it orders.
        patience: Early stopping: the number of evaluations without a better test score
            after which training stops. The run then ends at the best evaluation, as if
            ``rounds`` had been that round, but with the kernel of the full length. None
            trains for all rounds. A run with early stopping writes no checkpoints.
        local_layers: Names of layers or parameters, e.g. ``("head",)``, that stay at
            each peer and are never weighted or sent (personalization). Influence on
            them does not spread, and protocols that give all peers one model reject
            such a run.

    Example:
        >>> from dfl_unlearn import PeerData, SimulationConfig, simulate
        >>> data = PeerData.load("digits", peers=4)
        >>> config = SimulationConfig(rounds=2, seed=1)
        >>> run = simulate("ring", data, "logistic", config)
        >>> run.state.round
        2

    **Peer weighting.** With ``updates`` in gossip, each peer scales its update so that
    the mean model moves as in FedAvg; running statistics are weighted only by a server
    or a complete graph. With ``uniform`` and neither client sampling nor
    ``local_layers``, a peer without samples stays in the mean and the others scale
    their gradients to compensate, which equals FedAvg only for one step of SGD.

    **Evaluation on a sample.** With ``evaluate_rows=None``, the curve's subset has an
    eighth as many samples as a peer trains on between two evaluations, and at least
    128. It is not used with ``patience`` or for a test set of up to 500 samples. Above
    20 million predictions (peers times samples) the last round uses a subset too, of at
    least 1,000 samples. Above 2,000 peers, accuracy is instead estimated from 128
    samples, and corrected by 24 random peers that classify up to 10,000. See
    docs/running.md.

    **Kernels.** ``compiled`` is the fastest for most linear models, MLPs and CNNs, and
    needs a C compiler. ``auto`` takes it for large rounds and for long runs. ``loop``
    calls the module in every step, so use it for one that reads changing global
    variables. ``probe`` times all applicable kernels before the first round and stores
    the name of the fastest in ``kernel``, so two such runs may differ in the last bits.
    ``dfl_unlearn/engine/kernels/table.py`` has the full rules, and describes
    ``stacked``, ``vmap``, ``recurrent``, ``attention``, ``channels-last``, ``ghost``
    and ``subgraph``.

    **Threads.** The ``compiled`` kernel divides the peers among the threads, 16 at a
    time, which affects no parameter. ``loop`` and ``channels-last`` divide each large
    product or convolution, and ``stacked`` gains nothing on a small model. The number
    is part of the run's digest, and can change the kernel: ``auto`` needs a peer per
    thread for ``compiled``, and one thread for ``recurrent`` and ``attention``. See
    docs/running.md.

    **GPUs.** On a GPU, TF32 and the memory-efficient attention kernel are off, and
    torch's deterministic mode is on; if torch warns of an operation without a
    deterministic kernel, digests may vary. Language models, dropout, layer-wise
    optimizers and recurrent layers (without cuDNN) run one peer at a time. Callbacks
    receive rounds in groups, because the host waits for the device only when it
    evaluates or saves the models. It also waits in each step of Adafactor, and once per
    round with asynchronous trainers, Ray, or a model's own averaging rule.

    Noise, the corrections of convex models, exact influence and the classifiers of
    attacks stay on the CPU, and evaluation copies the models there. A machine without
    the run's GPU evaluates the run on its CPU. ``benchmarks/device.py --check`` exits
    with 1 if a GPU fails or differs from the CPU by more than rounding.

    **Training in bfloat16.** Use it for networks that are too large for the compiled
    kernel, on a processor with AVX-512 BF16 or AMX. Others emulate it, which is slower
    than ``full`` and logs a warning; the run records which it used, because their
    results differ.

    In bfloat16, ``auto`` takes ``channels-last`` for CNNs on a CPU, and otherwise
    ``loop``. Other kernels, float64, clipping, private training, external local steps
    and convex models are rejected before training, as are modules that fail a trial
    step under autocast or compute nothing in bfloat16. For a head, extract its features
    in bfloat16 instead.

    No analysis bounds the rounding error of these gradients. Resuming, ``retrain``,
    ``fine-tune``, ``fed-eraser`` and ``fed-recovery`` work, and also train in bfloat16.
    ``noisy-fine-tune`` and ``rr-du`` keep their guarantees, which do not depend on the
    training. ``r2d`` is ``heuristic`` unless it retrains from the start. The influence
    modes ``exact`` and ``norm_bound`` are rejected; ``mixing_power`` works, and
    ``leave_out`` includes differences due to rounding. Corrections, curvature and
    single-model methods never use bfloat16.
    """

    rounds: int = unstated(100)
    seed: int | None = None
    trainer: Trainer = field(default_factory=lambda: unstated(_default_trainer()))
    local: LocalSteps = field(default_factory=lambda: unstated(LocalSteps()))
    peer_weighting: Literal["uniform", "size", "updates"] = unstated("uniform")
    schedule: TopologySchedule | None = None
    faults: FaultPlan = field(default_factory=FaultPlan)
    record: RecordPlan = field(default_factory=RecordPlan)
    common_init: bool = True
    dtype: Literal["float32", "float64"] = unstated("float32")
    precision: Precision = "full"
    device: str = "cpu"
    block_peers: int = 16
    chunk_peers: int | Literal["auto"] = "auto"
    threads: int = 1
    kernel: KernelName = "auto"
    evaluate_every: int = unstated(10)
    privacy_budget: PrivacyBudget = field(default_factory=PrivacyBudget)
    clock: NetworkClock = field(default_factory=NetworkClock)
    patience: int | None = None
    local_layers: tuple[str, ...] = ()
    evaluate_rows: int | Literal["all"] | None = None

    def __post_init__(self) -> None:
        """Validate the settings."""
        validate.integer(rounds=self.rounds, at_least=1, at_most=MAX_ROUNDS)
        can_list = not (hasattr(self.schedule, "at") or is_unstated(self.rounds))
        if callable(self.schedule) and can_list:
            listed = ListedNetworks.of(self.schedule, self.rounds)
            object.__setattr__(self, "schedule", listed)
        validate.integer(seed=self.public_seed, at_least=0, at_most=2**63 - 1)
        check_trainer(self.trainer)
        validate.of_type(LocalSteps, local=self.local)
        if not is_unstated(self.peer_weighting):
            weightings = ("uniform", "size", "updates")
            validate.one_of(weightings, peer_weighting=self.peer_weighting)
        object.__setattr__(self, "faults", as_fault_plan(self.faults))
        validate.of_type(RecordPlan, record=self.record)
        validate.of_type(bool, common_init=self.common_init)
        if not is_unstated(self.dtype):
            validate.one_of(("float32", "float64"), dtype=self.dtype)
        validate.one_of(get_args(Precision), precision=self.precision)
        if isinstance(given := cast(object, self.device), torch.device):
            object.__setattr__(self, "device", str(given))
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
        if self.precision == "bfloat16":
            _check_bfloat16(self)
        if self.patience is not None:
            _check_early_stopping(self)
        validate.of_type(tuple, why='e.g. ("head",)', local_layers=self.local_layers)
        for name in self.local_layers:
            validate.of_type(str, local_layers=name)
        if self.local_layers and self.private is not None:
            raise InvalidArgumentError(
                "local_layers: must be empty with private training, got "
                f"{validate.safe_repr(self.local_layers)}; its privacy accounting "
                "covers entire models"
            )
        if self.faults:
            check_trainer_supports_faults(self.faults, self)

    @classmethod
    def plain(cls, **settings: Any) -> SimulationConfig:
        """Return a configuration that takes nothing from ``converging``.

        Unless ``settings`` say otherwise, it is D-SGD as the theory describes it: 100
        rounds of one SGD step at a constant rate, in float32 and with uniform weights.
        That is too little for most models. In a file, it is ``converge = false``.

        Example:
            >>> from dfl_unlearn import SimulationConfig
            >>> config = SimulationConfig.plain(rounds=20)
            >>> config.rounds, config.local.steps, config.local.learning_rate
            (20, 1, 0.1)
        """
        usual: dict[str, Any] = {
            "rounds": 100,
            "trainer": _default_trainer(),
            "local": LocalSteps(),
            "peer_weighting": "uniform",
            "dtype": "float32",
            "evaluate_every": 10,
        }
        return cls(**usual | settings)

    @property
    def unstated_fields(self) -> tuple[str, ...]:
        """The names of the settings that are left to ``converging``."""
        return tuple(x.name for x in fields(self) if is_unstated(getattr(self, x.name)))

    @property
    def stated(self) -> dict[str, Any]:
        """All other settings, by name."""
        values = {each.name: getattr(self, each.name) for each in fields(self)}
        return {name: x for name, x in values.items() if not is_unstated(x)}

    def calibrated(self) -> SimulationConfig:
        """Return the settings with a target epsilon replaced by its noise."""
        calibrate = TrainerSupport(self.trainer).calibrate_noise
        return self if calibrate is None else calibrate(self)

    @property
    def public_seed(self) -> int:
        """The seed of the draws that need not be secret."""
        return 0 if self.seed is None else self.seed

    @property
    def private(self) -> PrivateSteps | None:
        """The trainer's differential-privacy settings; None if it is not private."""
        return TrainerSupport(self.calibrated().trainer).private

    @property
    def chosen(self) -> Assumption | None:
        """The assumption that early stopping adds to certificates; None without it."""
        if self.patience is None:
            return None
        return Assumption(
            name="number of rounds",
            value=self.rounds,
            source="assumed",
            state="unknown",
            note="early stopping chose it using models trained on the forget set; set "
            "rounds without patience for a guarantee that does not assume this",
        )

    @property
    def trusted(self) -> tuple[Assumption, ...]:
        """Assumptions that guarantees about training make about external code."""
        found = (
            getattr(self.local, "trusted", None),
            TrainerSupport(self.trainer).trusted,
        )
        return tuple(each for each in found if isinstance(each, Assumption))

    @property
    def clip_norm(self) -> float | None:
        """Per-sample clipping norm: the trainer's if private, else ``local``'s."""
        return self.local.clip_norm if self.private is None else self.private.clip_norm

    @property
    def torch_dtype(self) -> torch.dtype:
        """``dtype`` as a torch dtype."""
        return torch.float64 if self.dtype == "float64" else torch.float32

    @property
    def placement(self) -> Placement:
        """The ``device``, with the rules for computing on it."""
        return Placement.on(self.device)

    @property
    def blas_threads(self) -> int:
        """Number of BLAS threads in training; idle threads cost time."""
        return 1 if self.kernel == "compiled" else self.threads

    @property
    def item_size(self) -> int:
        """Bytes per number of ``dtype``."""
        return 8 if self.dtype == "float64" else 4


def _check_bfloat16(config: SimulationConfig) -> None:
    """Reject settings whose local steps cannot run in bfloat16."""
    by_autograd = config.kernel in ("auto", "probe", *BFLOAT16_KERNELS)
    for applies, setting, remedy in (
        (
            config.dtype != "float32",
            f"dtype={config.dtype!r}",
            "use dtype='float32', or for a head on frozen features give precision to "
            "the extractor instead",
        ),
        (config.private is not None, "private training", "leave precision out"),
        (config.clip_norm is not None, "per-sample clipping", "leave one of them out"),
        (not config.local.known, "local steps in external code", "use autocast there"),
        (
            not by_autograd,
            f"kernel={config.kernel!r}",
            "use kernel 'auto', 'loop' or 'channels-last'",
        ),
    ):
        if applies:
            raise InvalidArgumentError(
                f"precision: must be 'full' with {setting}, got 'bfloat16'; {remedy}"
            )


def _check_early_stopping(config: SimulationConfig) -> None:
    """Reject early stopping where it cannot reproduce a run of fewer rounds."""
    validate.integer(patience=config.patience, at_least=1)
    reasons = {
        "evaluate_every=0": config.evaluate_every == 0,
        "private training, whose privacy budget is spent in advance": config.private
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
    """Settings that affect only speed and display, never results; not hashed.

    With Ray, the calling process is the *driver*. A call starts Ray at most once, and
    warns if there are fewer blocks of ``block_peers`` peers than workers. The work is
    divided as follows:

    * The workers run training, further training, retrained references, ``retrain`` and
      ``short-retrain``. They also run a rewind of all peers, or a protocol's other
      training, if it has at least 20 rounds at a time.
    * The driver runs solvers, walks from peer to peer, methods at one peer, influence
      and evaluation. It also computes the summed gradients of ``fast-retrain``, on the
      run's ``threads``.
    * ``compare`` runs its protocols one after another, and ``benchmark(jobs=...)`` runs
      them in parallel.

    On a cluster, the driver sends the nodes the data, the graph and the modules that
    the program imports. Ray's TLS variables are respected. A sweep's case requests
    ``blas_threads`` CPUs, and a GPU if its ``device`` is ``cuda``; the driver stores it
    when it ends. If a node is lost, its cases start again elsewhere and are still
    stored only once, and a simulation continues with fewer workers.

    Attributes:
        engine: ``inline`` trains in this process and ``ray`` on worker processes;
            ``auto`` starts inline and switches to Ray if measured round times predict a
            speed-up.
        workers: Number of Ray workers. Each owns entire blocks of peers, so there are
            never more workers than blocks. With ``auto``, 1 means one per core. On
            GPUs, each owns one of them and entire chunks.
        checkpoint_every: Rounds between checkpoints in the run folder; ``auto`` is one
            about every 30 seconds. A checkpoint needs memory for one more copy of the
            parameters.
        keep: Number of checkpoints retained in the run folder.
        max_block_retries: Maximum replacements of a block's worker in one round.
        block_timeout_s: Seconds after which a round counts as lost.
        stall_timeout_s: Seconds without any finished block after which the run ends.
        max_wall_s: Seconds after which training stops with a checkpoint; None sets no
            limit.
        ray_address: ``host:port`` of a running Ray cluster to join. None means
            ``RAY_ADDRESS`` if ``ray_allow_remote`` is set, or else Ray on this machine.
        ray_allow_remote: Permission to send code and data to other machines. Required
            to join any cluster, even one on this machine.
        progress: Whether to show the progress of work that takes over two seconds.
            Functions that are given no ``ExecutionConfig`` show it. ``run_experiment``
            shows none until you set ``progress=True``, and commands show none with
            ``--json``. Progress is a bar in terminals and notebooks, and occasional
            lines in a file or pipe.
        allow_large: Whether to start even if the estimated memory exceeds 80 % of the
            available memory. For a protocol, the estimate counts its copies of the
            models, but not a solver's own vectors.

    Example:
        >>> from dfl_unlearn import ExecutionConfig, PeerData, SimulationConfig
        >>> from dfl_unlearn import simulate
        >>> data, config = PeerData.load("digits", peers=4), SimulationConfig(rounds=2)
        >>> execution = ExecutionConfig(max_wall_s=600)
        >>> run = simulate("ring", data, "logistic", config, execution=execution)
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
        """Validate the settings."""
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
            check_ray_address(self.ray_address, self.engine)
        validate.of_type(bool, progress=self.progress, allow_large=self.allow_large)


def check_ray_address(address: str, engine: str = "ray") -> None:
    """Reject an address that is not ``host:port``, or that the engine cannot use."""
    validate.of_type(str, ray_address=address)
    if engine == "inline":
        raise InvalidArgumentError(
            f"ray_address: must be None with engine='inline', got {address[:200]!r}; "
            "use engine='ray'"
        )
    if not re.fullmatch(r"(\[[0-9a-fA-F:.]+\]|[A-Za-z0-9.-]+):[0-9]{1,5}", address):
        raise InvalidArgumentError(
            "ray_address: must be host:port of a running cluster, got "
            f"{address[:200]!r}; 'auto' and ray:// are not supported"
        )


def check_trainer_supports_faults(plan: FaultPlan, config: SimulationConfig) -> None:
    """Reject a fault plan under which the trainer would be incorrect."""
    if config.trainer.form == "gradient_tracking" and not plan.keeps_mean:
        reasons = "; ".join(plan.breaks(config.trainer))
        raise InvalidArgumentError(
            "faults: must preserve the mean for gradient-tracking, whose trackers "
            f"otherwise do not follow the mean gradient; got {reasons}; use "
            "weight_policy='symmetric_drop' without delay and crashes, or d-sgd"
        )
    forging = [m for m in plan.models if isinstance(m, MessageAttack)]
    if forging and config.trainer.form == "events":
        raise InvalidArgumentError(
            "faults.models: must forge no messages with an asynchronous trainer, got "
            f"{type(forging[0]).__name__}; use label-flip, or d-sgd"
        )
    if plan.delay is not None and config.schedule is not None:
        raise InvalidArgumentError(
            "faults.models: must hold no delay with a time-varying topology (edges "
            "would change while messages are in flight); leave schedule out"
        )
