"""Mixing in C gives the bits of PyTorch's sparse product, or is not used."""

import pytest
import torch

from dfl_unlearn import PeerData, SimulationConfig, load_topology, simulate
from dfl_unlearn.engine.blas_threads import limited_threads
from dfl_unlearn.engine.kernels import compiled_mixing
from dfl_unlearn.engine.kernels.compiler import is_library_available, load_library
from dfl_unlearn.engine.rounds import shard
from dfl_unlearn.engine.rounds.gossip_averaging import Mixer, as_csr, mix


@pytest.fixture(params=["float32", "float64"])
def dtype(request):
    if not is_library_available(request.param):
        pytest.skip("needs a C compiler")
    with limited_threads(1):
        yield getattr(torch, request.param)


@pytest.mark.parametrize("columns", [256, 257, 1024 + 3, 20_011])
@pytest.mark.parametrize("name", ["ring", "star", "erdos-renyi"])
def test_the_bits_are_those_of_torch(dtype, name, columns):
    whole = as_csr(load_topology(name, n=150).weights, dtype)
    rows = torch.randn(150, columns + 5, dtype=dtype, generator=torch.Generator())[
        :, 5:
    ]
    blocks = (Mixer(whole).block(rows).matrix for rows in (slice(0, 1), slice(17, 40)))
    for weights in (whole, *blocks):
        wanted = rows.new_empty(weights.shape[0], columns)
        torch.addmm(wanted, weights, rows, beta=0, out=wanted)
        around = rows.new_full((len(wanted), columns + 2), torch.nan)
        assert mix(rows, weights, out=around[:, 1:-1]).equal(wanted)
        assert around[:, [0, -1]].isnan().all()


@pytest.mark.parametrize("fused", [False, True])
def test_both_variants_compute_the_product(dtype, fused):
    weights = as_csr(load_topology("star", n=9).weights, dtype)
    rows = torch.randn(9, 301, dtype=dtype, generator=torch.Generator())
    library, out = load_library(str(dtype)[6:]), torch.empty_like(rows)
    layout = compiled_mixing.SparseLayout(weights)
    compiled_mixing._multiply(library, fused, layout, rows, out)
    torch.testing.assert_close(out, weights.to_dense() @ rows)


def test_a_variant_that_rounds_differently_is_not_used(dtype, monkeypatch):
    multiply = compiled_mixing._multiply

    def off_by_a_bit(*arguments):
        multiply(*arguments)
        last = arguments[-1][-1]
        last.copy_(last.nextafter(last + 1))

    monkeypatch.setattr(compiled_mixing, "_multiply", off_by_a_bit)
    assert compiled_mixing._matching_product.__wrapped__(str(dtype)[6:]) is None


def test_a_run_is_the_same_if_torch_mixes_it_block_by_block(dtype, monkeypatch):
    data = PeerData.load("digits", peers=40)
    config = SimulationConfig.plain(rounds=3, dtype=str(dtype)[6:], block_peers=8)
    usual = simulate("erdos-renyi", data, "mlp", config)
    monkeypatch.setattr(compiled_mixing, "_matching_product", lambda _: None)
    monkeypatch.setattr(shard, "_MIXED_AT_ONCE", 0)
    assert simulate("erdos-renyi", data, "mlp", config).digest == usual.digest
