"""Where the stacked state lies: the CPU, or a GPU that torch reaches through CUDA.

On a device all peers are one unit of work, local steps are batched over peers, and
nothing comes back to the CPU within a round. Draws stay the CPU's, so a peer sees
the same batches on both; results agree as far as float32 does.

No other module asks torch for a GPU.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.errors import InvalidArgumentError, ResourceError

if TYPE_CHECKING:
    from dfl_unlearn.engine.config import ExecutionConfig, SimulationConfig

_EXHAUSTED = ("out of memory", "alloc_failed")  # CUDA's own words, and its libraries'


def device_of(config: "SimulationConfig") -> torch.device:
    """Return the device of a configuration as torch knows it."""
    return torch.device(config.device)


def check_device(config: "SimulationConfig", execution: "ExecutionConfig") -> None:
    """Refuse a device that is not there, or that the other settings cannot use.

    Args:
        config: Names the device.
        execution: The engine.

    Raises:
        ResourceError: If torch sees no such GPU.
        InvalidArgumentError: If Ray or simulated faults are asked for with it.
    """
    if config.device == "cpu":
        return
    if execution.engine != "inline":
        raise InvalidArgumentError(
            f"engine: must be 'inline' with device={config.device!r}, got "
            f"{execution.engine!r}; one GPU holds the whole network"
        )
    if config.faults:
        raise InvalidArgumentError(
            f"device: must be 'cpu' with faults, got {config.device!r}; leave one out"
        )
    count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    if (device_of(config).index or 0) >= count:
        raise ResourceError(
            f"device: must be a GPU that torch sees, got {config.device!r} and "
            f"{count} of them; use device='cpu', or check nvidia-smi and that torch "
            "was built for CUDA"
        )


def device_name(config: "SimulationConfig") -> str:
    """Return what computes, for the manifest and the digest of a run."""
    if config.device == "cpu":
        return "cpu"
    return f"cuda: {torch.cuda.get_device_name(device_of(config))}"


def free_memory(device: torch.device) -> int:
    """Return the bytes that this process may still take on a GPU.

    Args:
        device: The GPU.

    Returns:
        What is free there, and what torch keeps for itself without using it.

    Raises:
        ResourceError: If the GPU does not answer.
    """
    try:
        free, _ = torch.cuda.mem_get_info(device)
        spare = torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    except RuntimeError as error:
        raise ResourceError(
            f"device: must be a GPU that answers, got {device} with "
            f"{str(error).splitlines()[0]!r}; see in nvidia-smi who uses it, name "
            "another one, or use device='cpu'"
        ) from error
    return int(free) + int(spare)


def wait_for(device: torch.device) -> None:
    """Return when a device has done all that was asked of it; a CPU always has."""
    if device.type != "cpu":
        torch.cuda.synchronize(device)


@contextmanager
def device_arithmetic(device: torch.device) -> Iterator[None]:
    """Run a block with the same bits every time and full float32 precision.

    Everything that computes on a device, or brings something there, belongs into one.

    Args:
        device: Where; on the CPU nothing has to be said.

    Raises:
        ResourceError: If the device's memory runs out.
        RuntimeError: If anything else goes wrong in the block.
    """
    if device.type == "cpu":
        yield
        return
    try:
        with _exact_products():
            yield
    except RuntimeError as error:
        if not any(words in str(error).lower() for words in _EXHAUSTED):
            raise
        free, total = torch.cuda.mem_get_info(device)
        raise ResourceError(
            f"device: memory ran out on {device} ({free / 2**30:.3g} of "
            f"{total / 2**30:.3g} GiB free); use a smaller chunk_peers or batch_size, "
            "fewer peers, or device='cpu'"
        ) from error


@contextmanager
def _exact_products() -> Iterator[None]:
    """Keep products and convolutions from TF32 and from choosing by the clock.

    Only through torch's newer names: who has set them cannot even read the older
    ``allow_tf32``, nor enter ``cudnn.flags``, which reads it.
    """
    backends: Any = torch.backends
    cudnn = backends.cudnn
    products = (backends.cuda.matmul, cudnn.conv, cudnn.rnn)
    precisions = [product.fp32_precision for product in products]
    choices = cudnn.deterministic, cudnn.benchmark
    try:
        for product in products:
            product.fp32_precision = "ieee"
        cudnn.deterministic, cudnn.benchmark = True, False
        yield
    finally:
        for product, precision in zip(products, precisions, strict=True):
            product.fp32_precision = precision
        cudnn.deterministic, cudnn.benchmark = choices


def to_device(values: NDArray[Any], device: torch.device) -> Tensor:
    """Return an array on a device, without waiting for what is computed there."""
    tensor = torch.from_numpy(values)
    if device.type == "cpu":
        return tensor
    return tensor.pin_memory().to(device, non_blocking=True)


def to_host(values: "NDArray[np.float64] | Tensor") -> NDArray[np.float64]:
    """Return figures as an array; those of a device are waited for."""
    return values.cpu().numpy() if isinstance(values, Tensor) else values
