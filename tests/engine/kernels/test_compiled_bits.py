"""The compiled kernel has the bits of version 0.1.0, which made the hashes here.

Bits belong to a compiler and the processor that it tunes for. The models are those
where that shows: tiny images, narrow layers, batches of one row, and a layer wide
enough to skip what ReLU set to zero.
"""

from dataclasses import replace
from hashlib import sha256

import numpy as np
import pytest
import torch
from networks import needs_a_compiler
from torch import nn

from dfl_unlearn import (
    FlatModel,
    LocalSteps,
    PeerData,
    SimulationConfig,
    load_topology,
    simulate,
)
from dfl_unlearn.engine.kernels import compiler

# Side of the image, filters with their windows, hidden units, rows of a batch
MODELS = [
    (8, [(16, 3), (32, 3)], [], 7),
    (4, [(16, 3), (32, 3)], [], 7),
    (8, [(4, 3), (8, 1)], [], 7),
    (5, [], [20], 1),
    (5, [], [3, 33], 70),
    (17, [], [20], 70),
]
HASHES = {
    ("-march=haswell", "float64"): "06a194 1aa133 9a602b 68328b c8b62e eda805",
    (
        "-march=haswell -mtune=znver2",
        "float32",
    ): "b44fd2 b5a07d 69156f c98b69 554023 a47987",
    ("-march=skylake-avx512", "float32"): "a5a306 82256f a2edc2 6918cb 129123 ca82fe",
    (
        "-march=skylake-avx512 -mtune=znver3",
        "float32",
    ): "4f7f30 66a958 5aee81 6918cb a96e0c cd4491",
}
# From commit 9bd0f36e, with momentum and sparse inputs, in batches of 7 and 70
MOMENTUM_HASHES = {
    "-march=haswell": "967bab f1fe04",
    "-march=haswell -mtune=znver2": "56b298 16e9ac",
}


def trained(side, filters, hidden, rows, dtype, momentum=0.0):
    """Return a hash of two peers' models; nothing but the kernel rounds in them."""
    layers, channels, left = [nn.Unflatten(1, (1, side, side))], 1, side
    for count, window in filters:
        convolution = nn.Conv2d(channels, count, window, padding=window // 2)
        layers += [convolution, nn.MaxPool2d(2), nn.ReLU()]
        channels, left = count, left // 2
    layers, size = [*layers, nn.Flatten()] if filters else [], channels * left**2
    for count in hidden:
        layers, size = [*layers, nn.Linear(size, count), nn.ReLU()], count
    model = FlatModel(nn.Sequential(*layers, nn.Linear(size, 3)), "cross-entropy")
    draws = np.random.Generator(np.random.Philox(0))

    def drawn(*shape):
        return torch.from_numpy(draws.integers(-999, 999, shape) / 4096).float()

    start = drawn(model.size)
    model.init = lambda _: start.clone()
    own = [(4 * drawn(80, side**2), torch.arange(80) % 3) for _ in range(3)]
    for x, _ in own if momentum else ():  # whole bands of zeros, which are skipped
        x[::2, :150], x[::3, 128:] = 0, 0
    local = LocalSteps(steps=3, batch_size=rows, momentum=momentum)
    local = replace(local, weight_decay=0.01) if momentum else local
    config = SimulationConfig.plain(
        rounds=1, kernel="compiled", dtype=dtype, local=local
    )
    data = PeerData.from_tensors(own[1:], own[0])
    run = simulate(load_topology("complete", n=2), data, model, config)
    return sha256(run.state.params.numpy().tobytes()).hexdigest()[:6]


@pytest.mark.matrix(cover=())
@needs_a_compiler
@pytest.mark.long
@pytest.mark.parametrize(("processor", "dtype"), HASHES)
def test_the_bits_are_those_of_the_first_release(
    processor, dtype, monkeypatch, no_memory_of_compilers
):
    able = ("AVX512",) if "avx512" in processor else ("AVX2", "AVX512")
    if torch.backends.cpu.get_cpu_capability() not in able:
        pytest.skip(f"needs a processor with {able[0]}")
    if not compiler.compiler_version().endswith(") 12.2.0"):
        pytest.skip("the hashes are those of GCC 12.2")
    flags = [flag for flag in compiler._flags(dtype) if flag != "-march=native"]
    monkeypatch.setattr(compiler, "_flags", lambda _: [*flags, *processor.split()])
    found = [trained(*model, dtype) for model in MODELS]
    assert " ".join(found) == HASHES[processor, dtype]
    if processor in MOMENTUM_HASHES:
        found = [trained(17, [], [20], rows, dtype, 0.9) for rows in (7, 70)]
        assert " ".join(found) == MOMENTUM_HASHES[processor]
