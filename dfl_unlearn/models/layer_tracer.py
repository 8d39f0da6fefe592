"""Tracing of a module's torch calls into a ``LayerProgram``.

Tracing handles a custom ``forward`` as well as a sequence of layers. A single call that
``LayerRecorder`` does not support means that there is no program. This includes any
access to a tensor's values, so the trace cannot depend on the data.
"""

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode, handle_torch_function

from dfl_unlearn._core.signatures import signature
from dfl_unlearn.models.as_model import adds_channel
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.modules.explicit_generator_dropout import (
    dropout_enabled,
    training_mode_if_dropout,
)
from dfl_unlearn.models.modules.float64_support import DtypeAdapter
from dfl_unlearn.models.sequential.layer_list import (
    NONE,
    LayerKind,
    LayerProgram,
    fuse_pooling,
)
from dfl_unlearn.models.sequential.layout_and_mlp_recognition import Segment
from dfl_unlearn.models.sequential.smooth_relu import SmeLU
from dfl_unlearn.models.sequential.torch_calls_to_layers import (
    LayerRecorder,
    SymbolicTensor,
    UnsupportedOperation,
)

_QUESTIONS = {"shape", "size", "dim", "ndim", "numel", "__len__", "device"}
_NAMES = {
    getattr(home, name + in_place): name
    for name in vars(LayerRecorder)
    if not name.startswith("_") or name == "__getitem__"
    for home in (torch, functional, Tensor)
    for in_place in ("", "_")
    if hasattr(home, name + in_place)
}
_FOUND: WeakKeyDictionary[FlatModel, dict[object, LayerProgram | str]] = (
    WeakKeyDictionary()
)


def trace_training_step(model: FlatModel, shape: tuple[int, ...]) -> LayerProgram | str:
    """Return the traced layers of a training step, or the reason there are none.

    ``shape`` is that of one input sample.
    """
    known, key = _FOUND.setdefault(model, {}), (shape, model.random)
    if key not in known:
        try:
            known[key] = _trace_and_validate(model, shape)
        except UnsupportedOperation as reason:
            known[key] = str(reason)
    return known[key]


@torch.inference_mode(False)
@torch.enable_grad()
def _trace_and_validate(model: FlatModel, shape: tuple[int, ...]) -> LayerProgram:
    if type(model) is not FlatModel and not (model.structure or model.is_plain_cnn):
        raise UnsupportedOperation(f"the class {type(model).__name__}")
    if model.loss_name == "custom" and not model.has_plain_nll_loss:
        raise UnsupportedOperation("a custom loss")
    if model.statistics:
        raise UnsupportedOperation("batch normalization")
    module = _float32_module(model)
    for part in module.modules():
        if _has_foreign_hooks(part):
            raise UnsupportedOperation(f"a hook on {type(part).__name__}")
        if type(part) is SmeLU:
            vars(part).setdefault("forward", partial(_traceable_smelu, beta=part.beta))
    first, second = (
        _trace_on_zero_batch(model, module, (rows, *shape)) for rows in (2, 3)
    )
    if first != second or not is_stateless(model, shape):
        raise UnsupportedOperation("a module that changes from call to call")
    read = [i for op in first.operations for i in (op.weight, op.bias) if i != NONE]
    if sorted(read) != [segment.offset for segment in model.segments.values()]:
        raise UnsupportedOperation("a parameter that is read twice or never")
    return first


def _has_foreign_hooks(part: nn.Module) -> bool:
    """Return whether a layer has a hook besides ours that adds a channel axis."""
    others = part._forward_hooks, part._backward_hooks, part._backward_pre_hooks
    return any(others) or not all(map(adds_channel, part._forward_pre_hooks.values()))


@torch.inference_mode(False)
def is_stateless(model: FlatModel, shape: tuple[int, ...]) -> bool:
    """Return whether a call leaves no state that the next call could branch on."""
    module = _float32_module(model)

    def state() -> object:
        own = [_state_snapshot(vars(part)) for part in module.modules()]
        return own, random.getstate(), [*np.random.get_state()][2:]  # noqa: NPY002

    for _ in range(2):  # a first call may fill a cache, or another thread draw
        before = state()
        with _training_mode(model, module):
            module(torch.zeros((2, *shape), dtype=torch.float32))
        if state() == before:
            return True
    return False


def _state_snapshot(value: object, depth: int = 3) -> object:
    if isinstance(value, Tensor):
        return id(value), value._version
    if isinstance(value, random.Random | np.random.Generator | np.random.RandomState):
        return object()  # never equal: a generator's state is meant to change
    if isinstance(value, list | tuple | dict) and depth:
        parts = value.values() if isinstance(value, dict) else value
        return [_state_snapshot(part, depth - 1) for part in parts]
    return value if isinstance(value, int | float) else None


def _float32_module(model: FlatModel) -> nn.Module:
    module = model.standalone(torch.empty(0, dtype=torch.float32))
    return module.module if isinstance(module, DtypeAdapter) else module


@contextmanager
def _training_mode(model: FlatModel, module: nn.Module) -> Iterator[None]:
    mode = (
        training_mode_if_dropout(module, torch.device("cpu"))
        if model.random
        else nullcontext()
    )
    with dropout_enabled(torch.Generator()), mode:
        yield


def _traceable_smelu(x: Tensor, beta: float) -> Any:
    """Expose ``SmeLU`` to the tracer as a single call."""
    return handle_torch_function(_traceable_smelu, (x,), x, beta)


def _trace_on_zero_batch(
    model: FlatModel, module: nn.Module, shape: tuple[int, ...]
) -> LayerProgram:
    """Trace the module on a batch of zeros."""
    x = torch.zeros(shape, dtype=torch.float32)
    watch = _CallTracer(x)
    for pair in zip(module.parameters(), model.segments.values(), strict=True):
        watch.note(*pair)
    try:
        with _training_mode(model, module), watch:
            outputs = module(x)
    except Exception as error:  # user code may need real samples or float64
        raise UnsupportedOperation(
            watch.unlisted or f"{error!r} for all-zero inputs"
        ) from error
    if watch.unlisted:
        raise UnsupportedOperation(watch.unlisted)
    last, operations = watch.symbol_of(outputs), watch.calls.operations
    if not isinstance(last, SymbolicTensor) or last.layer != len(operations) - 1:
        raise UnsupportedOperation("outputs that are not its last layer's")
    read = {i for op in operations for i in (op.source, op.other)}
    if not read.issuperset(range(last.layer)):
        raise UnsupportedOperation("a layer whose outputs are not used")
    if not model.random and any(op.kind == LayerKind.DROPOUT for op in operations):
        raise UnsupportedOperation("dropout outside of training")
    model.module_losses(
        outputs, torch.zeros(len(x), dtype=torch.int64)
    )  # checks the shape
    loss = model.loss_name
    if loss == "custom":
        if operations[-1].kind != LayerKind.LOG_SOFTMAX:
            raise UnsupportedOperation("a custom loss")
        # Log-softmax is idempotent, so NLLLoss of its outputs is their cross-entropy.
        loss = "cross-entropy"
    return LayerProgram(operations=fuse_pooling(operations), loss=loss, size=model.size)


class _CallTracer(TorchFunctionMode):
    """Executes torch calls and forwards them to ``LayerRecorder``.

    ``unlisted`` names the first unsupported call, or is "".
    """

    def __init__(self, x: Tensor) -> None:
        self.calls, self.unlisted = LayerRecorder(tuple(x.shape[1:])), ""
        self._rows = len(x)
        self._seen: dict[int, tuple[Tensor, int, SymbolicTensor | Segment]] = {}
        self.note(x, SymbolicTensor(0, tuple(x.shape[1:])))

    def note(self, tensor: Tensor, meaning: SymbolicTensor | Segment) -> None:
        """Bind a tensor to a symbol until it is modified; this also pins its id."""
        self._seen[id(tensor)] = tensor, tensor._version, meaning

    def symbol_of(self, given: Any) -> Any:
        """Return the symbol of a tensor; constants and other values unchanged."""
        if id(given) not in self._seen:
            return given
        _, version, meaning = self._seen[id(given)]
        return meaning if version == given._version else given

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        given = [self.symbol_of(value) for value in args]
        named = {k: self.symbol_of(v) for k, v in kwargs.items() if k != "inplace"}
        result = args[0].clone() if func is _traceable_smelu else func(*args, **kwargs)
        name = getattr(func, "__name__", "a function")
        if name == "__get__":
            name = getattr(getattr(func, "__self__", None), "__name__", name)
        if not self.unlisted and name not in _QUESTIONS:
            try:
                self._record_layer(func, given, named, result)
            except UnsupportedOperation as how:
                self.unlisted = f"{name.strip('_')} {how}".strip()
        return result

    def _record_layer(
        self, func: object, given: list[Any], named: dict[str, Any], result: Any
    ) -> None:
        name = "smelu" if func is _traceable_smelu else _NAMES.get(func)
        if name is None or not isinstance(result, Tensor):
            raise UnsupportedOperation
        strange = any(isinstance(each, Tensor) for each in (*given, *named.values()))
        if strange or not given or not isinstance(given[0], SymbolicTensor):
            raise UnsupportedOperation(
                "of constants, parameters or overwritten activations"
            )
        if not torch.is_grad_enabled() or result.dtype != torch.float32:
            raise UnsupportedOperation("without gradients or in another type")
        if result.shape[:1] != (self._rows,) or not result.numel():
            raise UnsupportedOperation("across samples")
        write = getattr(self.calls, name)
        try:
            signature(write).bind(*given, **named)
        except TypeError as error:
            raise UnsupportedOperation("with unusual arguments") from error
        self.calls.shape = tuple(result.shape[1:])
        self.note(result, write(*given, **named))
