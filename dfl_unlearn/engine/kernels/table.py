"""The table of kernels: when each applies, when it pays, and how it is built.

Training, protocols, evaluation and ``probe`` all read it. ``auto`` takes the first
entry of the device that applies, and that pays or is a default. On a CPU, these are:

``subgraph``
    Autograd on each peer's part of a graph, for built-in GNNs with several peers.
``compiled``
    Whole steps in C, for large rounds or long runs of the models of ``compiled.py``.
``ghost``
    Ghost clipping, for clipped CNNs with at least 32,768 parameters.
``stacked``
    NumPy products over 16 peers, for linear models and MLPs with ReLU; in large rounds
    also with tanh or sigmoid.
``recurrent``, ``attention``
    Autograd with those layers in C, for large rounds of LSTMs and transformers.
``channels-last``
    Autograd in that layout, for large rounds of CNNs. ``view`` on an image then returns
    a copy.
``vmap``
    Autograd over 16 peers at once, for large rounds of other batchable models.
``loop``
    Autograd, one peer at a time, for everything else, including batch normalization and
    losses with their own reduction.

On a GPU, they are ``stacked`` for linear layers with ReLU, ``vmap`` for other models
without dropout, recurrent layers or batch normalization, and ``loop``. ``workload.py``
says what a large round and a long run are.

``compiled`` is chosen only with AVX2; on arm64 it can be requested, but its speed there
has not been measured. It is skipped for models dominated by very narrow layers,
softplus, or smooth activations in float64. ``recurrent``, ``attention`` and
``channels-last`` need float32 without clipping, and the first two a C compiler and one
thread. They are used only if a trial step matches the gradient of ``loop``, and leave
unsupported cases to PyTorch, such as LSTM projections, packed sequences, learned
attention masks and keys shared between heads.
"""

import logging
import warnings
from copy import deepcopy
from functools import partial
from typing import ClassVar

import torch
from torch import Tensor, nn

from dfl_unlearn._core import validate
from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn._core.placement import Placement
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.activation_memory import activation_bytes_per_sample
from dfl_unlearn.engine.config import KernelName, SimulationConfig
from dfl_unlearn.engine.kernels.autograd import (
    BatchedKernel,
    ClippedGradient,
    ModuleGradient,
)
from dfl_unlearn.engine.kernels.batched_linear_mlp import StackedKernel
from dfl_unlearn.engine.kernels.batched_linear_mlp_gpu import GpuStackedKernel
from dfl_unlearn.engine.kernels.compiled import CompiledKernel
from dfl_unlearn.engine.kernels.compiler import has_avx_c_library
from dfl_unlearn.engine.kernels.ghost_clipping import (
    GhostGradient,
    benefits_from_ghost_clipping,
)
from dfl_unlearn.engine.kernels.interface import StepRule, StoreKernel
from dfl_unlearn.engine.kernels.loops.attention import AttentionGradient
from dfl_unlearn.engine.kernels.loops.channels_last import ChannelsLastGradient
from dfl_unlearn.engine.kernels.loops.gradient_check import kernel_speeds_up_a_layer
from dfl_unlearn.engine.kernels.loops.recurrent import (
    RecurrentGradient,
    supported_lstm_layers,
)
from dfl_unlearn.engine.kernels.per_peer_loop import PeerGradient
from dfl_unlearn.engine.kernels.prediction import predict_by_vmap, predict_in_c
from dfl_unlearn.engine.kernels.subgraph import (
    PeerSubgraphs,
    SubgraphGradient,
    SubgraphKernel,
    has_separable_graph,
)
from dfl_unlearn.engine.kernels.table_entry import (
    KernelEntry,
    KernelInputs,
    Predict,
    looped,
)
from dfl_unlearn.engine.kernels.workload import Workload
from dfl_unlearn.errors import (
    DependencyError,
    DflUnlearnError,
    InvalidArgumentError,
    UnsupportedModelError,
)
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.layer_tracer import is_stateless, trace_training_step
from dfl_unlearn.models.sequential.layer_list import LayerProgram

_log = logging.getLogger(__name__)

_TOGETHER, _TOGETHER_BYTES = 8, 2**21  # vmap: minimum peers; maximum bytes per peer

type Refusal = DflUnlearnError | None


class _Subgraph(KernelEntry):
    name = "subgraph"

    def refusal(self, model: FlatModel, config: SimulationConfig) -> Refusal:
        if has_separable_graph(model):
            return None
        return self.unsupported(
            "unless the model is a GNN with a built-in backbone on one graph"
        )

    def pays(self, work: Workload) -> bool:
        return work.data.n > 1 and work.data.node_owner is not None

    def build(self, given: KernelInputs) -> StoreKernel:
        assert given.owners is not None
        (offsets, keep), clip_norm = given.owners, given.rule.clip_norm
        parts = PeerSubgraphs(given.model, given.inputs, offsets=offsets, keep=keep)
        if clip_norm is None:
            return SubgraphKernel(parts, given.rule, labels=given.labels)
        clipped = ClippedGradient(given.model, clip_norm)
        return looped(SubgraphGradient(clipped, parts), given)

    def gradient(self, model: FlatModel, like: Tensor, data: PeerData) -> PeerGradient:
        parts = PeerSubgraphs.of_present_nodes(model, data)
        return SubgraphGradient(ModuleGradient(model, like), parts)


class _Compiled(KernelEntry):
    name, needs_c = "compiled", True

    def refusal(self, model: FlatModel, config: SimulationConfig) -> Refusal:
        return _refuse_coupling(self, model, config)

    def check(self, data: PeerData, model: FlatModel) -> None:
        require_compiled_program(model, data.store.inputs)

    def pays(self, work: Workload) -> bool:
        return work.is_faster_in_c() and has_avx_c_library(work.config.dtype)

    def build(self, given: KernelInputs) -> CompiledKernel:
        return CompiledKernel(
            require_compiled_program(given.model, given.inputs),
            given.rule,
            inputs=given.inputs,
            labels=given.labels,
            dtype=given.dtype,
            threads=given.threads,
        )

    def predict(
        self, model: FlatModel, params: Tensor, inputs: Tensor
    ) -> Predict | None:
        return predict_in_c(model, params, tuple(inputs.shape[1:]))


class _Ghost(KernelEntry):
    name = "ghost"

    def refusal(self, model: FlatModel, config: SimulationConfig) -> Refusal:
        if config.clip_norm is None:
            return self.unsupported(
                "where no gradient is clipped", InvalidArgumentError
            )
        if type(model) is not FlatModel:
            return self.unsupported(
                f"for a {type(model).__name__}", InvalidArgumentError
            )
        return None

    def is_default(self, model: FlatModel) -> bool:
        return benefits_from_ghost_clipping(model)

    def build(self, given: KernelInputs) -> StoreKernel:
        assert given.rule.clip_norm is not None
        x = as_float_inputs(torch.zeros_like(given.inputs[:1]), given.dtype)
        y = torch.zeros_like(given.labels[:1])
        return looped(GhostGradient(given.model, given.rule.clip_norm, x=x, y=y), given)


class _Stacked(KernelEntry):
    name = "stacked"

    def refusal(self, model: FlatModel, config: SimulationConfig) -> Refusal:
        if refusal := _refuse_coupling(self, model, config):
            return refusal
        if model.random:
            return self.unsupported("for a model with dropout")
        if model.perceptron is None:
            return self.unsupported(
                "for a model that is not a stack of linear layers with ReLU, sigmoid "
                "or tanh"
            )
        return None

    def is_default(self, model: FlatModel) -> bool:
        return model.structure is not None

    def pays(self, work: Workload) -> bool:
        return work.is_large

    def build(self, given: KernelInputs) -> StackedKernel:
        stack, dtype = given.model.perceptron, given.dtype
        assert stack is not None
        return StackedKernel(
            stack, given.rule, inputs=given.inputs, labels=given.labels, dtype=dtype
        )


class _LoopVariant(KernelEntry):
    """``loop`` with some calls of torch replaced, whose effect a trial step shows."""

    def check(self, data: PeerData, model: FlatModel) -> None:
        kernel_speeds_up_a_layer(self.name, self.module_gradient, data, model)

    def pays(self, work: Workload) -> bool:
        config = work.config
        return (
            work.is_large
            and type(work.model) is FlatModel
            and config.clip_norm is None
            and config.dtype == "float32"
            and (config.threads == 1 or not self.needs_c)
            and _passes_trial(self, work)
            and (not self.needs_c or has_avx_c_library(config.dtype))
        )


class _Recurrent(_LoopVariant):
    name, needs_c, module_gradient = "recurrent", True, RecurrentGradient

    def refusal(self, model: FlatModel, config: SimulationConfig) -> Refusal:
        if supported_lstm_layers(model):
            return None
        return self.unsupported("unless the model has an nn.LSTM without projections")

    def check(self, data: PeerData, model: FlatModel) -> None:
        """Try nothing, since the replaced layers are known."""


class _Attention(_LoopVariant):
    name, needs_c, module_gradient = "attention", True, AttentionGradient


class _ChannelsLast(_LoopVariant):
    name, module_gradient = "channels-last", ChannelsLastGradient

    def refusal(self, model: FlatModel, config: SimulationConfig) -> Refusal:
        if any(isinstance(part, nn.Conv2d) for _, part in model.modules()):
            return None
        return self.unsupported("unless the model has an nn.Conv2d")

    def pays(self, work: Workload) -> bool:
        if work.config.precision == "bfloat16":  # then all convolutions gain
            return _passes_trial(self, work, or_idle=True)
        return super().pays(work)


class _Vmap(KernelEntry):
    name = "vmap"

    def refusal(self, model: FlatModel, config: SimulationConfig) -> Refusal:
        return _refuse_coupling(self, model, config)

    def check(self, data: PeerData, model: FlatModel) -> None:
        if model.random:
            kernel_speeds_up_a_layer(self.name, self.module_gradient, data, model)

    def pays(self, work: Workload) -> bool:
        model, config = work.model, work.config
        return (
            work.is_large
            and type(model) is FlatModel
            and config.clip_norm is None
            and min(work.data.n, config.block_peers) >= _TOGETHER
            and config.trainer.form != "events"  # then few peers step at once
            and not any(_is_unsuited_to_vmap(part) for _, part in model.modules())
            and _batches_small_operations(work)
            and (not model.random or _passes_trial(self, work))
        )

    def build(self, given: KernelInputs) -> StoreKernel:
        if given.rule.clip_norm is not None:  # a CPU clips faster one peer at a time
            return super().build(given)
        return _batched(BatchedKernel, given)


class _GpuVmap(KernelEntry):
    name: ClassVar[KernelName] = "vmap"
    chunk_peers = 1024  # a GPU needs many peers to be busy

    def refusal(self, model: FlatModel, config: SimulationConfig) -> Refusal:
        if model.random:
            return self.unsupported("for a model with dropout on a GPU")
        return _refuse_coupling(self, model, config)

    def is_default(self, model: FlatModel) -> bool:
        recurrent = nn.RNNBase | nn.LSTMCell | nn.GRUCell  # vmap lacks rules for them
        return not model.reads_texts and not any(
            isinstance(part, recurrent) for _, part in model.modules()
        )

    def build(self, given: KernelInputs) -> StoreKernel:
        return _batched(BatchedKernel, given)

    def predict(
        self, model: FlatModel, params: Tensor, inputs: Tensor
    ) -> Predict | None:
        if model.reads_texts:
            return None
        one = activation_bytes_per_sample(model, inputs[:1].cpu(), params.dtype)
        return partial(predict_by_vmap, model, params, sample_bytes=one)


class _GpuStacked(_GpuVmap):
    name = "stacked"

    def refusal(self, model: FlatModel, config: SimulationConfig) -> Refusal:
        if refusal := super().refusal(model, config):
            return refusal
        if model.structure is None:
            return self.unsupported(
                "on a GPU for a model that is not a stack of linear layers with ReLU",
                InvalidArgumentError,
            )
        return None

    def is_default(self, model: FlatModel) -> bool:
        return True

    def build(self, given: KernelInputs) -> StoreKernel:
        return _batched(GpuStackedKernel, given)


LOOP, COMPILED, STACKED = KernelEntry(), _Compiled(), _Stacked()
_OF_A_CPU = (
    _Subgraph(),
    COMPILED,
    _Ghost(),
    STACKED,
    _Recurrent(),
    _Attention(),
    _ChannelsLast(),
    _Vmap(),
    LOOP,
)
_OF_A_GPU = (_GpuStacked(), _GpuVmap(), LOOP)


def kernels_of(placement: Placement) -> dict[str, KernelEntry]:
    """Return a device's kernels by name, in the order in which ``auto`` tries them."""
    return {x.name: x for x in (_OF_A_CPU if placement.is_host else _OF_A_GPU)}


def require_compiled_program(model: FlatModel, inputs: Tensor) -> LayerProgram:
    """Return the compiled kernel's program, or raise naming the unsupported part."""
    program = trace_training_step(model, tuple(inputs.shape[1:]))
    if isinstance(program, str):
        raise UnsupportedModelError(
            "kernel: must be another one for a model with "
            f"{validate.strip_control_chars(program)}, got 'compiled'; use auto"
        )
    return program


def _refuse_coupling(
    entry: KernelEntry, model: FlatModel, config: SimulationConfig
) -> Refusal:
    """Refuse samples that interact; with clipping, each forms a batch of its own."""
    if model.coupling and config.clip_norm is None:
        return entry.unsupported(f"for a model with {model.coupling}")
    return None


def _batched(kind: type[BatchedKernel], given: KernelInputs) -> BatchedKernel:
    store = {"inputs": given.inputs, "labels": given.labels}
    return kind(given.model, given.rule, dtype=given.dtype, **store)


def _passes_trial(entry: KernelEntry, work: Workload, *, or_idle: bool = False) -> bool:
    """Return whether a kernel is correct and, unless ``or_idle``, speeds up a layer."""
    name, gradient = entry.name, entry.module_gradient
    try:
        return (
            kernel_speeds_up_a_layer(name, gradient, work.data, work.model) or or_idle
        )
    except UnsupportedModelError as error:
        _log.debug("kernel %s: not for this model (%s)", name, error)
        if isinstance(error.__cause__, DependencyError):  # the step needs the C library
            has_avx_c_library("float32")  # warns of its cost
        return False


def _batches_small_operations(work: Workload) -> bool:
    """Return whether a step consists of small operations that vmap can batch."""
    model, store, dtype = work.model, work.data.store, work.config.torch_dtype
    x, y = torch.zeros_like(store.inputs[:1]), torch.zeros_like(store.labels[:1])
    rule = StepRule(l2=0.0, weight_decay=0.0, momentum=0.0, clip_norm=None)
    params = torch.zeros((2, model.size), dtype=dtype)
    twice = torch.zeros((2, 2), dtype=torch.int64)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # others fire only once per process
            warnings.filterwarnings("error", "There is a performance drop")
            if (
                not is_stateless(model, tuple(x.shape[1:]))
                or work.largest_batch
                * activation_bytes_per_sample(deepcopy(model), x, dtype)
                > _TOGETHER_BYTES
            ):
                return False
            kernel = BatchedKernel(model, rule, inputs=x, labels=y, dtype=dtype)
            inputs = as_float_inputs(x[twice], dtype)
            kernel.batched_gradients(params, inputs, y[twice], params.new_ones(2, 2))
    except Exception as error:  # from the user's module; the loop will call it again
        _log.debug("kernel vmap: not for this model (%s)", error)
        return False
    return True


def _is_unsuited_to_vmap(part: nn.Module) -> bool:
    """Return whether vmap slows a layer down or exposes all peers to a user hook."""
    hooks = [*part._forward_hooks.values(), *part._forward_pre_hooks.values()]
    homes = [str(getattr(hook, "__module__", "")) for hook in hooks]
    images = isinstance(part, nn.Conv2d | nn.Conv3d | nn.ConvTranspose2d)
    return images or not all(home.startswith("dfl_unlearn.") for home in homes)
