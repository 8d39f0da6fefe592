"""Images without a channel axis, and ``NLLLoss``, get the compiled kernel."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import dfl_unlearn as dfl
from dfl_unlearn.engine.kernels.compiler import is_library_available
from dfl_unlearn.errors import UnsupportedModelError


def trained(kernel, loss=None, last=nn.LogSoftmax, **options):
    if not is_library_available("float32"):
        pytest.skip("needs a C compiler")
    torch.manual_seed(0)
    shape = (8, 8) if loss is None else (1, 8, 8)
    parts = [(torch.randn(n, *shape), torch.arange(n) % 3) for n in (13, 40, 22)]
    model = nn.Sequential(
        nn.Conv2d(1, 4, 3), nn.ReLU(), nn.Flatten(), nn.Linear(144, 3), last(dim=1)
    )
    if loss is not None:
        model = dfl.FlatModel.from_module(model, loss)
    config = dfl.SimulationConfig.plain(rounds=4, kernel=kernel)
    return dfl.simulate(
        "path",
        dfl.PeerData.from_tensors(parts, test=parts[0]),
        model,
        config,
        **options,
    )


@pytest.mark.parametrize("loss", [None, nn.NLLLoss(), F.nll_loss])
def test_it_trains_as_autograd_does(loss):
    compiled, looped = (trained(kernel, loss) for kernel in ("compiled", "loop"))
    torch.testing.assert_close(compiled.state.params, looped.state.params)
    assert compiled.history.loss == pytest.approx(looped.history.loss, abs=1e-5)


@pytest.mark.parametrize(
    ("loss", "last"),
    [
        (nn.NLLLoss(), nn.Identity),
        (nn.NLLLoss(reduction="sum"), nn.LogSoftmax),
        (nn.NLLLoss(ignore_index=1), nn.LogSoftmax),
        (nn.NLLLoss(torch.tensor([1.0, 2.0, 3.0]), reduction="none"), nn.LogSoftmax),
    ],
)
def test_a_loss_that_is_no_cross_entropy_does_not_get_it(loss, last):
    with pytest.raises(UnsupportedModelError, match="kernel"):
        trained("compiled", loss, last)
