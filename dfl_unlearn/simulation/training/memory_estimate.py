"""Estimate of a run's peak memory, checked before the run starts.

The estimate adds up what the engine is known to hold at its peak: the double-buffered
state, the scores and sums of an evaluation, the record's checkpoints, the kernel's
buffers, the memory of every Ray worker, and GPU memory
(``gpu_memory_estimate``). Memory that the program and its data already
use is measured. The activations of one batch on a CPU are left out.
``benchmarks/memory.py`` compares the estimate with the measured peak.
"""

from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass, replace

import numpy as np

from dfl_unlearn._core.context_variables import temporarily_set
from dfl_unlearn._core.files.paging import has_room_to_page
from dfl_unlearn._core.piecewise_sum import PIECE
from dfl_unlearn._core.placement import Placement
from dfl_unlearn._core.stats import format_bytes
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.subsampled_test_set import num_test_samples_used
from dfl_unlearn.engine.available_resources import available_memory as available_memory
from dfl_unlearn.engine.config import ExecutionConfig, SimulationConfig
from dfl_unlearn.engine.failures.faults_per_shard import stale_slot_names
from dfl_unlearn.engine.kernels.selection import requested_or_default_kernel
from dfl_unlearn.engine.messages.inbox import AT_ONCE
from dfl_unlearn.engine.record.plan import RecordPlan
from dfl_unlearn.engine.rounds.local_training import blocks_per_unit, peers_per_chunk
from dfl_unlearn.engine.rounds.shard import slot_names
from dfl_unlearn.engine.scoring.inference import BLOCK_FLOATS, BLOCK_ROWS
from dfl_unlearn.engine.scoring.per_sample_scores import peers_per_block
from dfl_unlearn.engine.trainers.support import TrainerSupport
from dfl_unlearn.errors import ResourceError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.simulation.training.gpu_memory_estimate import (
    gpu_memory_breakdown,
    largest_peer_batch_size,
)
from dfl_unlearn.simulation.training.privacy_spending import with_storable_record_parts
from dfl_unlearn.topology.graph import Topology

SHARE = 0.8  # fraction of the available memory that may be used
# Measured size of a Ray worker without shared pages: with a CPU build of torch, and
# with a GPU build, which touches more memory at startup.
WORKER_BYTES = (194 * 10**6, 400 * 10**6)
RAY_BYTES = 350 * 10**6  # Ray's own processes, as measured
_SLICE_BYTES = 2**25  # inputs are converted to float64 in slices
_FEWER = "fewer peers or a smaller model"
_BOUND = "mode='norm_bound'"

_large: ContextVar[bool] = ContextVar("large", default=False)


@dataclass(frozen=True, kw_only=True)
class MemoryComponent:
    """The peak size of one component, and how to reduce it (empty if impossible)."""

    name: str
    nbytes: int
    remedy: str = ""


@dataclass(frozen=True, kw_only=True)
class MemoryEstimate:
    """Estimated peak memory of a computation.

    Attributes:
        what: The computation, e.g. ``1000 peers x 7850 parameters``.
        held: Bytes that this process already uses, including the data.
        parts: The additional memory.
        placement: The GPU that the estimate refers to; None for host memory.
        beside: Estimates of the same computation on other devices.
    """

    what: str
    held: int
    parts: tuple[MemoryComponent, ...]
    placement: Placement | None = None
    beside: tuple[MemoryEstimate, ...] = ()

    @property
    def bytes_to_allocate(self) -> int:
        """Bytes that are still to be allocated."""
        return sum(part.nbytes for part in self.parts)

    @property
    def total(self) -> int:
        """Peak bytes of all processes together."""
        return self.held + self.bytes_to_allocate

    def check(self, *, allow_large: bool = False) -> None:
        """Reject a computation that needs over 80 % of the available memory.

        ``allow_large`` skips the check, as a ``skip_memory_checks`` block does.

        Raises:
            ResourceError: If it does not fit; the message names the largest parts and
                how to reduce them.
        """
        for other in self.beside:
            other.check(allow_large=allow_large)
        room = self.placement.free_memory() if self.placement else available_memory()
        if allow_large or _large.get() or self.bytes_to_allocate <= SHARE * room:
            return
        largest = sorted(self.parts, key=lambda part: -part.nbytes)[:3]
        named = ", ".join(
            f"{part.name} {format_bytes(part.nbytes)}" for part in largest
        )
        remedies = dict.fromkeys(part.remedy for part in largest if part.remedy)
        raise ResourceError(
            f"{self.what} need about {format_bytes(self.bytes_to_allocate)} "
            f"({format_bytes(room)} available, of which {SHARE:.0%} may be used): "
            f"{named}; use "
            + "; ".join([*remedies, "or skip this check with allow_large"])
        )

    def __str__(self) -> str:
        """Return one line per part, the largest first."""
        rows = [("already in use", self.held)]
        rows += [
            (part.name, part.nbytes)
            for part in sorted(self.parts, key=lambda part: -part.nbytes)
        ]
        lines = [
            f"{name:<34}{format_bytes(nbytes):>10}"
            for name, nbytes in [*rows, ("total", self.total)]
        ]
        return "\n".join([*lines, *(f"{one.what}\n{one}" for one in self.beside)])


def skip_memory_checks(allowed: bool = True) -> AbstractContextManager[None]:
    """Disable memory checks within a block."""
    return temporarily_set(_large, _large.get() or allowed)


def peak_training_memory(
    data: PeerData,
    model: FlatModel,
    config: SimulationConfig,
    execution: ExecutionConfig,
    *,
    stored: bool = False,
    topology: Topology | None = None,
) -> MemoryEstimate:
    """Estimate the peak memory of training, beyond the data already loaded.

    ``topology`` determines which models Ray workers exchange; None assumes that every
    worker needs all of them.
    """
    config = with_storable_record_parts(config)
    state = data.n * model.size * config.item_size
    slots, _ = _vectors_per_peer(config)
    kept = config.record.checkpoint_rounds(config.rounds, state)
    whole, left = state * (1 + slots), topology is not None and topology.left
    beside = () if config.placement.is_host else (_gpu_memory(data, model, config),)
    # In-process backends read the state in place; others fetch and concatenate it.
    elsewhere = execution.engine == "ray" or config.trainer.form == "events"
    fetched = 2 * whole if elsewhere else whole * len(beside)
    # Checkpoints in files take no memory, until a run folder reads them.
    paged = not stored and has_room_to_page(state, len(kept))
    parts = [
        MemoryComponent(
            name=f"{len(kept)} checkpoints of the record",
            nbytes=0 if paged else state * len(kept),
            remedy="a smaller record.memory_budget or no 'checkpoints' in it",
        ),
        # these phases do not overlap, so the largest counts
        max(
            _evaluation_memory(data, model, config, fetched),
            _finalization_memory(data, config, fetched),
            MemoryComponent(
                name="writing a checkpoint",
                nbytes=fetched + whole if stored else 0,
                remedy=_FEWER,
            ),
            MemoryComponent(
                name="the state without the peers that left",
                nbytes=fetched + whole if left else 0,
                remedy=_FEWER,
            ),
            key=lambda part: part.nbytes,
        ),
    ]
    if "gradient_norms" in config.record.parts:
        parts.append(
            MemoryComponent(
                name="gradient norms of all rounds",
                nbytes=2 * 8 * data.n * config.rounds,  # per round, and concatenated
                remedy="record without 'gradient_norms'",
            )
        )
    if config.patience is not None:
        parts.append(
            MemoryComponent(name="the best state", nbytes=whole, remedy="patience=None")
        )
    if not config.common_init:
        parts.append(
            MemoryComponent(
                name="initial states", nbytes=2 * state, remedy="common_init=True"
            )
        )
    buffers = state_buffers_memory(data, model, config)
    work = MemoryComponent(
        name="batches and gradients of a chunk",
        nbytes=_chunk_bytes(data, model, config),
        remedy="a smaller batch_size or chunk_peers",
    )
    if config.trainer.form == "events":
        parts.append(
            MemoryComponent(name="models in flight", nbytes=3 * state, remedy=_FEWER)
        )
    elif TrainerSupport(config.trainer).combine or config.faults.liars(data):
        heard = _aggregation_memory(data, model, config, topology)
        work = max(work, heard, key=lambda part: part.nbytes)
    if beside:  # the GPU holds the buffers
        buffers, work = (replace(part, nbytes=0) for part in (buffers, work))
    if execution.engine == "ray" and config.trainer.form != "events":
        others = _count_remote_models(data, config, execution, topology)
        others *= model.size * config.item_size
        parts += _ray_memory(data, config, execution, state, others, buffers, work)
    else:  # "auto" switches to Ray only later, if at all
        parts += [buffers, work]
    return MemoryEstimate(
        what=f"{data.n} peers x {model.size} parameters",
        held=resident_memory(),
        parts=tuple(part for part in parts if part.nbytes > 0),
        beside=beside,
    )


def _aggregation_memory(
    data: PeerData,
    model: FlatModel,
    config: SimulationConfig,
    topology: Topology | None,
) -> MemoryComponent:
    """Estimate the messages that a peer aggregates individually: three copies."""
    network = config.schedule or topology
    most = data.n if network is None else np.diff(network.at(0).weights.indptr).max()
    return MemoryComponent(
        name="the messages of the peer with the most neighbours",
        nbytes=3 * max(int(most) * model.size, AT_ONCE) * config.item_size,
        remedy="fewer neighbours or a smaller model",
    )


def _gpu_memory(
    data: PeerData, model: FlatModel, config: SimulationConfig
) -> MemoryEstimate:
    """Estimate the GPU memory of training."""
    return MemoryEstimate(
        what=f"{data.n} peers x {model.size} parameters on {config.device}",
        held=0,
        parts=tuple(
            MemoryComponent(name=name, nbytes=nbytes, remedy=remedy)
            for name, (nbytes, remedy) in gpu_memory_breakdown(
                data, model, config
            ).items()
        ),
        placement=config.placement,
    )


def _evaluation_memory(
    data: PeerData, model: FlatModel, config: SimulationConfig, copies: int
) -> MemoryComponent:
    """Estimate an evaluation, including ``copies`` bytes of state copies."""
    scored = _scoring_bytes(data, model, config)
    # The consensus distance needs the mean and some differences from it, in float64.
    summed = 8 * (model.size + min(min(data.n, 64) * model.size, 2 * PIECE))
    return MemoryComponent(
        name="copies and scores of an evaluation",
        nbytes=copies + max(scored, summed),
        remedy="a smaller evaluate_rows" if scored > copies + summed else _FEWER,
    )


def _finalization_memory(
    data: PeerData, config: SimulationConfig, copies: int
) -> MemoryComponent:
    """Estimate the end of training: the residual and the digest."""
    inputs = 0
    if "training_residual" in config.record.parts:
        inputs = min(8 * data.store.inputs.numel(), _SLICE_BYTES)
    return MemoryComponent(
        name="residual and digest at the end",
        nbytes=copies + inputs,
        remedy="record without 'training_residual'" if inputs > copies else _FEWER,
    )


def state_buffers_memory(
    data: PeerData, model: FlatModel, config: SimulationConfig
) -> MemoryComponent:
    """Return what any round of gossip needs."""
    state = data.n * model.size * config.item_size
    slots, mixed = _vectors_per_peer(config)
    return MemoryComponent(
        name="the state in two buffers",
        nbytes=state * (1 + slots + mixed),
        remedy=_FEWER,
    )


def _vectors_per_peer(config: SimulationConfig) -> tuple[int, int]:
    """Return the number of vectors besides the model, and of those that are mixed."""
    single = TrainerSupport(config.trainer).numbers
    slots = len(set(slot_names(config)) - single)
    slots += len(stale_slot_names(config)) + (config.faults.own_checkpoints is not None)
    mixed = len(set(config.trainer.mixed) - single)
    return slots, mixed


def retraining_memory(run: TrainedRun, execution: ExecutionConfig) -> MemoryEstimate:
    """Estimate the peak memory of retraining a run, without a record."""
    config = replace(run.config, record=RecordPlan(parts=frozenset()))
    estimate = peak_training_memory(
        run.data, run.model, config, execution, topology=run.topology
    )
    copy = MemoryComponent(
        name="a copy of the samples without the forget set",
        nbytes=run.data.store.inputs.nbytes + run.data.store.labels.nbytes,
        remedy="fewer samples per peer",
    )
    return replace(estimate, parts=(*estimate.parts, copy))


def influence_trace_memory(run: TrainedRun, *, kept: int) -> MemoryEstimate:
    """Estimate the peak memory of an exact influence trace.

    ``kept`` is the number of rounds whose derivatives are stored; 0 stores only norms.
    """
    config, n, size = run.config, run.data.n, run.model.size
    state, wide = n * size * config.item_size, 8 * n * size
    slots = len(slot_names(config))
    derivatives = wide * (1 + slots)
    return MemoryEstimate(
        what=f"the exact influence on {n} peers x {size} parameters",
        held=resident_memory(),
        parts=(
            MemoryComponent(
                name="the replay in two buffers, two states between rounds",
                nbytes=state * (5 + 3 * slots + len(config.trainer.mixed)),
                remedy=_BOUND,
            ),
            MemoryComponent(
                name="derivatives before and after a round, in float64",
                nbytes=2 * derivatives,
                remedy=_BOUND,
            ),
            MemoryComponent(
                name=f"derivatives of {kept} rounds",
                nbytes=2 * wide * kept,
                remedy="vectors=False, or a larger every",
            ),
        ),
    )


def _ray_memory(
    data: PeerData,
    config: SimulationConfig,
    execution: ExecutionConfig,
    state: int,
    others: int,
    buffers: MemoryComponent,
    work: MemoryComponent,
) -> list[MemoryComponent]:
    """Estimate the memory of Ray, its workers and the driver's copies."""
    unit = blocks_per_unit(data.sizes, config) * config.block_peers
    workers = min(execution.workers, -(-data.n // unit))
    store = data.store.inputs.nbytes + data.store.labels.nbytes
    fewer = "fewer workers, or engine='inline'"
    return [
        MemoryComponent(name="Ray itself", nbytes=RAY_BYTES, remedy="engine='inline'"),
        MemoryComponent(
            name=f"{workers} workers with torch",
            nbytes=workers * worker_baseline_memory(data),
            remedy=fewer,
        ),
        MemoryComponent(
            name="the workers' state in two buffers",
            nbytes=buffers.nbytes + 2 * len(config.trainer.mixed) * others,
            remedy=fewer,
        ),
        MemoryComponent(
            name="the workers' data", nbytes=store, remedy="fewer samples per peer"
        ),
        MemoryComponent(
            name="the workers' batches", nbytes=work.nbytes * workers, remedy=fewer
        ),
        MemoryComponent(
            name="the driver's copy, models in flight",
            nbytes=2 * state * len(slot_names(config)) + 2 * state + others,
            remedy=_FEWER,
        ),
    ]


def _count_remote_models(
    data: PeerData,
    config: SimulationConfig,
    execution: ExecutionConfig,
    topology: Topology | None,
) -> int:
    """Return the total number of remote peers' models that the workers hold."""
    from dfl_unlearn.engine.ray.block_assignment import assign_blocks_to_workers

    cut = assign_blocks_to_workers(data.sizes, config, execution.workers)
    if topology is None:
        return data.n * (len(cut) - 1)
    weights, total = topology.weights, 0
    for blocks in cut:
        first = int(blocks[0]) * config.block_peers
        last = min((int(blocks[-1]) + 1) * config.block_peers, data.n)
        needed = np.unique(weights[first:last].indices)
        total += int(((needed < first) | (needed >= last)).sum())
    return total


def _chunk_bytes(data: PeerData, model: FlatModel, config: SimulationConfig) -> int:
    """Return the bytes of the buffers for one step of a chunk."""
    peers = min(peers_per_chunk(config, model.size), config.block_peers, data.n)
    stepped = 0 if config.local.optimizer == "sgd" else 4 * peers  # temporary copies
    if config.private is None and requested_or_default_kernel(model, config) == "loop":
        peers = 1
    slots = largest_peer_batch_size(data, config)
    width = int(np.prod(data.store.inputs.shape[1:]))
    rows = peers * slots * (2 * width) * config.item_size
    gradients = (2 * peers + stepped) * model.size * config.item_size
    clipped = config.clip_norm is not None
    if clipped and requested_or_default_kernel(model, config) not in (
        "stacked",
        "compiled",
    ):
        gradients += slots * model.size * config.item_size  # one per sample
    noise = peers * model.size * 16 if config.private is not None else 0
    order = 8 * len(data.store) * 2
    return rows + gradients + noise + order


def _scoring_bytes(data: PeerData, model: FlatModel, config: SimulationConfig) -> int:
    """Return the bytes needed to compute the test accuracy of all peers."""
    rows = num_test_samples_used(len(data.test), data.n, config.evaluate_rows)
    rows, width = min(rows, BLOCK_ROWS), int(np.prod(data.test.inputs.shape[1:]))
    peers = min(data.n, peers_per_block(data.num_classes))
    logits = peers * rows * max(data.num_classes, 1)
    together = max(model.size, BLOCK_FLOATS * width // max(rows, 1))  # concatenated
    weights = min(peers * model.size, together) if model.structure else 0
    return (2 * rows * width + weights + 3 * logits) * config.item_size


def worker_baseline_memory(data: PeerData) -> int:
    """Return the baseline memory of a worker, before it holds any peer.

    It is about the private memory of this process without its data.
    """
    import psutil

    own = int(psutil.Process().memory_full_info().uss)
    for batch in (data.store, data.test):
        own -= batch.inputs.nbytes + batch.labels.nbytes
    least, most = WORKER_BYTES
    return min(max(own, least), most)


def resident_memory() -> int:
    """Return the resident memory of this process in bytes, or 0 if unknown."""
    try:
        import psutil
    except ImportError:  # a platform that it does not support
        return 0
    return int(psutil.Process().memory_info().rss)
