"""Local steps and predictions in C: the sources in ``c/`` execute a ``LayerProgram``.

Samples are read in place, and a peer's step stays in cache from its first matrix
product to its last. The last bits of results depend on the compiler and the processor.

A program is traced from a module's ``forward``, and supports:

* linear layers, ``Conv2d`` without groups or dilation, group and layer normalization;
* common activations, unpadded pooling, residual connections and dropout;
* cross-entropy, also as ``LogSoftmax`` with ``NLLLoss``, and the binary logistic and
  squared losses;
* SGD, momentum, Adam, AdamW and per-sample clipping.

For anything else, such as hooks, frozen layers or tied weights, ``auto`` takes another
kernel, and requesting ``compiled`` gives the reason.
"""

import ctypes
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.engine.kernels.batch_sampling import Batch, StepBatches
from dfl_unlearn.engine.kernels.compiler import load_library
from dfl_unlearn.engine.kernels.interface import Figures, StepRule, StoreKernel
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.models.modules.explicit_generator_dropout import (
    peer_dropout_generators,
)
from dfl_unlearn.models.sequential.layer_list import LayerKind, LayerProgram
from dfl_unlearn.models.sequential.layout_and_mlp_recognition import LossName

_LOSSES: tuple[LossName, ...] = ("cross-entropy", "binary-logistic", "squared-error")
_MASK_BYTES = 2**22  # dropout masks drawn at once, unless one step needs more

_Number, _Real, _Place = ctypes.c_int64, ctypes.c_double, ctypes.c_void_p

# These mirror the C structs of the same names.


class _Operation(ctypes.Structure):
    _fields_ = [
        *((name, _Number) for name in ("kind", "source", "other", "weight", "bias")),
        ("shape", _Number * 3),
        *((name, _Number * 2) for name in ("window", "stride", "padding")),
        ("groups", _Number),
        ("constants", _Real * 2),
    ]


class _Model(ctypes.Structure):
    _fields_ = [
        *((name, _Number) for name in ("size", "loss", "count", "bytes")),
        ("operations", ctypes.POINTER(_Operation)),
        *((name, _Place) for name in ("inputs", "labels")),
    ]


class _Rule(ctypes.Structure):
    _fields_ = [
        *((name, _Real) for name in ("l2", "weight_decay", "momentum", "clip")),
        *((name, _Real) for name in ("beta1", "beta2", "eps", "shrink")),
    ]


class _Batch(ctypes.Structure):
    _fields_ = [
        *((name, _Place) for name in ("index", "weights", "masks")),
        *((name, _Number) for name in ("peers", "slots", "masked")),
    ]


class _Slot(ctypes.Structure):
    _fields_ = [("at", _Place), ("stride", _Number)]


class _Peers(ctypes.Structure):
    _fields_ = [
        ("slots", _Slot * 4),
        *((name, _Place) for name in ("rates", "scale", "idle", "losses", "norms")),
    ]


class _RoundArguments:
    """The C structs for the steps of k peers, and the arrays that they point to.

    ``index`` and ``weights`` have shape ``(k, steps, slots)``. The rows of ``figures``
    are the arrays of ``_Peers``, and ``slots`` are its parameters and velocities.
    """

    def __init__(self, k: int, steps: int, slots: int) -> None:
        index, weights = (np.zeros((steps, k, slots), t) for t in (np.int64, float))
        self.index, self.weights = index.swapaxes(0, 1), weights.swapaxes(0, 1)
        self.batches = (_Batch * steps)()
        for s in range(steps):
            places = index[s].ctypes.data, weights[s].ctypes.data, None
            self.batches[s] = _Batch(*places, k, slots, 0)
        self.figures = np.zeros((5, k))
        self.peers = _Peers((), *(row.ctypes.data for row in self.figures))
        self.slots = self.peers.slots[0], self.peers.slots[1]


class AdamOptions(NamedTuple):
    """The arguments of torch's ``Adam``, or with ``decoupled`` of its ``AdamW``."""

    weight_decay: float
    decoupled: bool
    betas: Sequence[float] = (0.9, 0.999)
    eps: float = 1e-8

    @classmethod
    def of(cls, local: LocalSteps) -> AdamOptions | None:
        """Extract the arguments; None for other optimizers or unsupported options."""
        options = local.optimizer_options
        if local.optimizer not in ("adam", "adamw") or set(options) - {"betas", "eps"}:
            return None
        return cls(local.weight_decay, local.optimizer == "adamw", **options)


class CompiledKernel(StoreKernel):
    """Local steps of a model that is expressed as a ``LayerProgram``."""

    skips_idle = True

    def __init__(
        self,
        program: LayerProgram,
        rule: StepRule,
        *,
        inputs: Tensor,
        labels: Tensor,
        dtype: torch.dtype,
        threads: int = 1,
    ) -> None:
        """Load the library and allocate each thread's workspace.

        ``inputs``, shape ``(R, ...)``, and ``labels``, shape ``(R,)``, are the store's.
        """
        self._library = _load_typed_library(dtype)
        self._dtype = dtype
        self._pool = ThreadPoolExecutor(max(threads - 1, 1))  # threads start lazily
        self._program = program
        self._model = _build_model_struct(program, inputs.itemsize)
        self.use_store(inputs, labels)
        self._rule = _Rule(
            rule.l2, rule.weight_decay, rule.momentum, rule.clip_norm or 0
        )
        self._dropouts = [
            op for op in program.operations if op.kind == LayerKind.DROPOUT
        ]
        self._masked = sum(op.size for op in self._dropouts)
        self._work = [_workspace(self._library, self._model) for _ in range(threads)]
        self._arguments: dict[tuple[int, ...], _RoundArguments] = {}  # by shape
        self._single: _RoundArguments | None = None  # of ``step_from_rest``

    def use_store(self, inputs: Tensor, labels: Tensor) -> None:
        """Make later batches index these samples, of the first store's dtype."""
        program = self._program
        rows = inputs.reshape(len(inputs), program.operations[0].size)
        self._inputs = rows.contiguous().numpy()
        self._labels = labels.numpy().astype(np.float64)
        outputs = program.operations[-1].size
        known = (self._labels >= 0) & (self._labels < outputs)
        if program.loss == "cross-entropy" and not known.all():  # C does not check
            raise InvalidArgumentError(
                f"labels: must be from 0 to {outputs - 1} for this model, got "
                f"{self._labels[~known][0]:g}; give it one output per class"
            )
        self._model.inputs = self._inputs.ctypes.data
        self._model.labels = self._labels.ctypes.data

    def step(
        self,
        params: Tensor,
        batch: Batch,
        rates: NDArray[np.float64],
        scale: NDArray[np.float64],
        velocity: Tensor | None,
    ) -> tuple[Figures, Figures]:
        """Take one step of k peers in place; see ``Kernel.step``."""
        return self.steps(params, [batch], rates, scale, velocity)

    def steps(
        self,
        params: Tensor,
        batches: Iterable[Batch],
        rates: NDArray[np.float64],
        scale: NDArray[np.float64],
        velocity: Tensor | None,
    ) -> tuple[Figures, Figures]:
        """Run all steps of each peer before the next peer; see ``Kernel.steps``."""
        slots = [params] if velocity is None else [params, velocity]
        return self._run_steps(self._rule, slots, batches, rates, scale)

    def planned_steps(
        self,
        params: Tensor,
        batches: StepBatches,
        rates: NDArray[np.float64],
        scale: NDArray[np.float64],
        velocity: Tensor | None,
    ) -> tuple[Figures, Figures]:
        """Like ``steps`` without dropout or idle peers, but reusing the C structs.

        Building them takes longer than the steps of a small round.
        """
        shape = batches.samples.shape
        if shape not in self._arguments:
            self._arguments[shape] = _RoundArguments(*shape)
        given = self._arguments[shape]
        given.index[...], given.weights[...] = batches.samples, batches.weights
        given.figures[0], given.figures[1], given.figures[3:] = rates, scale, 0.0
        for slot, rows in zip(given.slots, (params, velocity), strict=True):
            if rows is None:
                slot.at = None
                continue
            stride, adjacent = rows.stride()
            assert (rows.dtype, rows.shape[0], adjacent) == (self._dtype, shape[0], 1)
            slot.at, slot.stride = rows.data_ptr(), stride
        self._train(self._rule, given.peers, given.batches)
        return given.figures[3].copy(), given.figures[4].copy()

    def step_from_rest(self, params: Tensor, rows: NDArray[np.int64]) -> Tensor:
        """Return the velocity after one model's first step on the mean of ``rows``.

        With momentum and without decay, this is the gradient. ``params`` and the result
        have shape ``(P,)``.
        """
        both = self._model_and_velocity
        both[0], both[1] = params.numpy(force=True), 0.0
        if self._masked:
            batch = Batch(rows[None], np.full((1, len(rows)), 1 / len(rows)))
            theta, velocity = (torch.from_numpy(row[None]) for row in both)
            self.steps(theta, [batch], np.ones(1), np.ones(1), velocity)
            return velocity[0].clone()
        given = self._single
        if given is None or given.index.size < len(rows):
            given = self._single = _RoundArguments(1, 1, len(rows))
            given.figures[:2] = 1.0
            for slot, row in zip(given.slots, both, strict=True):
                slot.at = row.ctypes.data
        count = given.batches[0].slots = len(rows)
        given.index[0, 0, :count], given.weights[0, 0, :count] = rows, 1 / count
        self._train(self._rule, given.peers, given.batches)
        return torch.from_numpy(both[1].copy())

    @cached_property
    def _model_and_velocity(self) -> NDArray[np.floating]:
        return torch.empty(2, self._program.size, dtype=self._dtype).numpy()

    def adam_steps(
        self,
        adam: AdamOptions,
        slots: Sequence[Tensor],
        batches: Iterable[Batch],
        rates: NDArray[np.float64],
        scale: NDArray[np.float64],
    ) -> tuple[Figures, Figures]:
        """Like ``steps``, but with Adam; a peer with scale 0 takes no step.

        ``slots`` holds the parameters and the first and second moments, ``(k, P)``
        each, and the step counts, ``(k, 1)``; all are updated in place.
        """
        rule = _Rule(l2=self._rule.l2, clip=self._rule.clip, eps=adam.eps)
        rule.beta1, rule.beta2 = adam.betas
        setattr(rule, "shrink" if adam.decoupled else "weight_decay", adam.weight_decay)
        return self._run_steps(rule, slots, batches, rates, scale)

    def _run_steps(
        self,
        rule: _Rule,
        slots: Sequence[Tensor],
        batches: Iterable[Batch],
        rates: NDArray[np.float64],
        scale: NDArray[np.float64],
    ) -> tuple[Figures, Figures]:
        assert all(slot.dtype == self._dtype for slot in slots)
        whole = [slot if slot.stride(1) == 1 else slot.contiguous() for slot in slots]
        taken = list(batches)
        figures = np.zeros((6, len(slots[0])))  # last row: losses of later batches
        figures[0], figures[1] = rates, scale
        if taken[0].idle is not None:
            figures[2] = taken[0].idle
        address, stride = figures.ctypes.data, figures[0].nbytes
        *places, later = (address + k * stride for k in range(len(figures)))
        peers = _Peers(tuple((s.data_ptr(), s.stride(0)) for s in whole), *places)
        one = taken[0].index.size * self._masked * self._dtype.itemsize
        count = max(1, _MASK_BYTES // max(one, 1))
        for first in range(0, len(taken), count):
            self._run_batches(rule, peers, taken[first : first + count])
            peers.losses = later
        for slot, moved in zip(slots, whole, strict=True):
            if moved is not slot:
                slot.copy_(moved)
        return figures[3], figures[4]

    def _run_batches(
        self, rule: _Rule, peers: _Peers, batches: Sequence[Batch]
    ) -> None:
        index = np.concatenate([b.index for b in batches], axis=None, dtype=np.int64)
        weights = np.concatenate([b.weights for b in batches], axis=None, dtype=float)
        masks = [self._dropout_masks(b) for b in batches if self._masked]
        rows, shares, at = index.ctypes.data, weights.ctypes.data, 0
        taken = (_Batch * len(batches))()
        for s, batch in enumerate(batches):
            places = rows + at, shares + at, masks[s].data_ptr() if masks else None
            taken[s] = _Batch(*places, *batch.index.shape, self._masked)
            at += 8 * batch.index.size
        self._train(rule, peers, taken)

    def _train(self, rule: _Rule, peers: _Peers, taken: ctypes.Array[_Batch]) -> None:
        """Call ``train`` of ``c/steps.c``, dividing the peers among the threads."""
        threads = min(len(self._work), taken[0].peers)

        def train(thread: int) -> None:
            given = self._model, self._work[thread].layers, rule, peers, taken
            self._library.train(*given, len(taken), thread, threads)

        others = [self._pool.submit(train, i) for i in range(1, threads)]
        try:
            train(0)
        finally:  # even after Ctrl-C: the threads write to the caller's memory
            for other in others:
                other.result()

    def _dropout_masks(self, batch: Batch) -> Tensor:
        """Return the dropout masks that torch's layers would draw in one step."""
        peers, slots = batch.index.shape
        masks = torch.ones((peers, slots, self._masked), dtype=self._dtype)
        parts = masks.split([op.size for op in self._dropouts], dim=2)
        for op, part in zip(self._dropouts, parts, strict=True):
            if not (generators := peer_dropout_generators()):
                break
            channels, kept = op.shape[0], 1 - op.constants[0]
            pixels = 1 if op.groups else op.size // channels
            drawn = masks.new_empty((peers, slots, channels, pixels))
            for i, (own, generator) in enumerate(zip(drawn, generators, strict=False)):
                if batch.idle is None or not batch.idle[i]:
                    own.bernoulli_(kept, generator=generator)
            part.unflatten(2, (-1, channels)).copy_(drawn.div_(kept).mT)
        return masks


def compiled_outputs(program: LayerProgram, params: Tensor, features: Tensor) -> Tensor:
    """Return the outputs of ``(N, P)`` models on B samples, shape ``(N, B, outputs)``.

    ``features`` has the dtype of ``params``, and dropout is off.
    """
    assert params.shape[1:] == (program.size,)
    assert features.dtype == params.dtype
    library = _load_typed_library(params.dtype)
    rows = features.reshape(len(features), program.operations[0].size).contiguous()
    params = params if params.stride(1) == 1 else params.contiguous()
    model = _build_model_struct(program, rows.itemsize)
    model.inputs = rows.data_ptr()
    work, theta = _workspace(library, model), _Slot(params.data_ptr(), params.stride(0))
    masked = sum(op.size for op in program.operations if op.kind == LayerKind.DROPOUT)
    ones = rows.new_ones(masked)
    out = rows.new_empty((len(params), len(rows), program.operations[-1].size))
    places = ones.data_ptr(), out.data_ptr()
    library.predict(model, work.layers, theta, *out.shape[:2], *places)
    return out


class _Workspace(NamedTuple):
    """One thread's ``Work`` struct, and the memory that it points to."""

    layers: ctypes.Array[ctypes.c_char]
    memory: NDArray[np.uint8]


def _workspace(library: ctypes.CDLL, model: _Model) -> _Workspace:
    layers = ctypes.create_string_buffer(library.room(model))
    memory = np.zeros(library.arrange(model, layers, None), np.uint8)
    library.arrange(model, layers, memory.ctypes.data)
    return _Workspace(layers, memory)


def _build_model_struct(program: LayerProgram, item_size: int) -> _Model:
    operations = [_Operation(*vars(op).values()) for op in program.operations]
    table = (_Operation * len(operations))(*operations)
    loss = _LOSSES.index(program.loss)
    return _Model(program.size, loss, len(table), item_size, table)


def _load_typed_library(dtype: torch.dtype) -> ctypes.CDLL:
    """Load the library and declare its function signatures."""
    found = load_library(str(dtype).removeprefix("torch."))
    model, *others = map(ctypes.POINTER, (_Model, _Rule, _Peers, _Batch))
    found.room.argtypes, found.room.restype = (model,), _Number
    found.arrange.argtypes, found.arrange.restype = (model, _Place, _Place), _Number
    found.train.argtypes = (model, _Place, *others, *[_Number] * 3)
    theta = ctypes.POINTER(_Slot)
    found.predict.argtypes = (model, _Place, theta, _Number, _Number, _Place, _Place)
    found.train.restype = found.predict.restype = None
    return found
