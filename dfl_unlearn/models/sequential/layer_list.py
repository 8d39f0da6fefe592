"""A model as a list of layers, for hand-written kernels."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import IntEnum, auto
from math import prod

from dfl_unlearn.models.sequential.layout_and_mlp_recognition import LossName

Pair = tuple[int, int]  # vertical, horizontal
NONE = -1


class LayerKind(IntEnum):
    """The type of a layer; members from ``RELU`` on are activations."""

    INPUT = 0
    LINEAR = auto()
    CONVOLUTION = auto()
    POOLED_CONVOLUTION = auto()  # stride 1, then max-pooling of 2 x 2
    MAX_POOL = auto()
    MEAN_POOL = auto()
    NORM = auto()
    ADD = auto()
    TRANSPOSE = auto()  # between torch's image layout and channels-last
    WIDEN = auto()  # append zero channels
    LOG_SOFTMAX = auto()
    DROPOUT = auto()
    RELU = auto()
    LEAKY_RELU = auto()
    CLAMP = auto()
    SMELU = auto()
    ELU = auto()
    TANH = auto()
    SIGMOID = auto()
    SILU = auto()
    SOFTPLUS = auto()
    GELU = auto()
    GELU_TANH = auto()
    MISH = auto()


@dataclass(frozen=True, kw_only=True)
class Operation:
    """One layer, described for a single sample.

    Attributes:
        kind: The layer type.
        source: Index of its input layer.
        other: Index of the second input of a sum.
        weight: Offset of the weight in the flat vector.
        bias: Offset of the bias.
        shape: (C, H, W) of its outputs, stored channels-last; a vector is (n, 1, 1).
        window: Kernel size of a convolution or pooling.
        stride: Stride of the window.
        padding: Zeros around a convolution's input.
        groups: Groups of a normalization; rows of a transpose; 1 for channel dropout.
        constants: An activation's parameters in torch's order, a normalization's
            epsilon, or the dropout rate.
    """

    kind: LayerKind
    source: int = NONE
    other: int = NONE
    weight: int = NONE
    bias: int = NONE
    shape: tuple[int, ...]
    window: Pair = (0, 0)
    stride: Pair = (0, 0)
    padding: Pair = (0, 0)
    groups: int = 0
    constants: tuple[float, float] = (0.0, 0.0)

    @property
    def size(self) -> int:
        """Number of outputs."""
        return prod(self.shape)


@dataclass(frozen=True, kw_only=True)
class LayerProgram:
    """The forward pass of a module, as a list of layers and a built-in loss.

    Each of the ``size`` parameters is used by exactly one layer.
    """

    operations: tuple[Operation, ...]
    loss: LossName
    size: int

    @property
    def products(self) -> int:
        """Number of weight multiplications in the forward pass of one sample."""
        count = 0
        for op in self.operations:
            read = self.operations[op.source]
            if op.kind == LayerKind.LINEAR:
                count += op.size * read.size
            elif op.kind in (LayerKind.CONVOLUTION, LayerKind.POOLED_CONVOLUTION):
                pooled = 4 if op.kind == LayerKind.POOLED_CONVOLUTION else 1
                count += pooled * op.size * prod(op.window) * read.shape[0]
        return count


def fuse_pooling(operations: Sequence[Operation]) -> tuple[Operation, ...]:
    """Move max-pooling before ReLU and fuse it into convolutions."""
    ops = dict(enumerate(operations))
    readers = Counter(i for op in operations for i in (op.source, op.other))

    def alone_reads(op: Operation, kind: LayerKind) -> bool:
        return ops[op.source].kind == kind and readers[op.source] == 1

    for at, pool in enumerate(operations):
        if pool.kind != LayerKind.MAX_POOL:
            continue
        if alone_reads(pool, LayerKind.RELU):
            relu = ops[pool.source]
            ops[at] = replace(relu, source=pool.source, shape=pool.shape)
            at = pool.source
            ops[at] = pool = replace(pool, source=relu.source)
        plain = pool.window == pool.stride == (2, 2) and ops[pool.source].stride == (
            1,
            1,
        )
        if plain and alone_reads(pool, LayerKind.CONVOLUTION):
            conv = ops.pop(pool.source)
            ops[at] = replace(conv, kind=LayerKind.POOLED_CONVOLUTION, shape=pool.shape)
    new = {old: number for number, old in enumerate(ops)} | {NONE: NONE}
    return tuple(
        replace(op, source=new[op.source], other=new[op.other]) for op in ops.values()
    )
