"""CPU time of a clipped gradient sum, the step of private training.

Compares the kernels ``loop`` and ``ghost`` with Opacus's ghost clipping.

    python benchmarks/clipping.py
"""

import time
import warnings
from functools import partial

import torch
from tables import write_table
from torch import nn

from dfl_unlearn import FlatModel
from dfl_unlearn.engine.kernels.autograd import ClippedGradient
from dfl_unlearn.engine.kernels.ghost_clipping import GhostGradient
from dfl_unlearn.models.zoo import models
from dfl_unlearn.rng import RngTree

CLIP_NORM, TIMES = 1.0, 3


def networks():
    small = nn.Sequential(
        *(nn.Conv2d(1, 32, 3, padding=1), nn.GroupNorm(8, 32), nn.ReLU()),
        *(nn.Conv2d(32, 64, 3, padding=1, stride=2), nn.GroupNorm(8, 64), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(1024, 64), nn.ReLU(), nn.Linear(64, 10)),
    )
    yield "two convolutions", (1, 8, 8), FlatModel(small, "cross-entropy")
    for name, shape in (("small-cnn", (1, 28, 28)), ("resnet8", (3, 32, 32))):
        yield name, shape, models.build(name, input_shape=shape, num_classes=10)


def by_opacus(model, row):
    """Return the same step, implemented with Opacus."""
    from opacus.grad_sample import GradSampleModuleFastGradientClipping
    from opacus.utils.fast_gradient_clipping_utils import DPLossFastGradientClipping

    module = model.standalone(row).train()
    nn.utils.vector_to_parameters(row, module.parameters())
    wrapped = GradSampleModuleFastGradientClipping(module, max_grad_norm=CLIP_NORM)
    optimizer = torch.optim.SGD(module.parameters())
    optimizer.loss_reduction = "mean"
    loss = DPLossFastGradientClipping(wrapped, optimizer, nn.CrossEntropyLoss())

    def step(row, x, y, weights, out):
        wrapped.zero_grad(set_to_none=True)
        loss(wrapped(x), y).backward()
        torch.cat([each.grad.flatten() for each in module.parameters()], out=out)
        out /= len(x)

    return step


def milliseconds(step):
    taken = []
    for _ in range(1 + TIMES):
        began = time.process_time()
        step()
        taken.append(time.process_time() - began)
    return 1e3 * min(taken[1:])


def main() -> None:
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", "Full backward hook")  # of Opacus's wrapper
    table = []
    for name, shape, model in networks():
        row = model.init(RngTree(0))
        for rows in (32, 128):
            x = torch.rand(rows, *shape, generator=torch.Generator().manual_seed(0))
            y, weights = torch.arange(rows) % 10, torch.full((rows,), 1 / rows)
            steps = {
                "loop": ClippedGradient(model, CLIP_NORM),
                "ghost": GhostGradient(model, CLIP_NORM, x=x[:1], y=y[:1]),
                "opacus": by_opacus(model, row),
            }
            sums = torch.empty(len(steps), model.size)
            taken = {
                f"{way}_ms": milliseconds(partial(step, row, x, y, weights, out))
                for (way, step), out in zip(steps.items(), sums, strict=True)
            }
            apart = float((sums - sums[0]).abs().max())
            case = {"model": name, "parameters": model.size, "rows": rows}
            table.append(case | taken | {"largest_difference": apart})
            told = ", ".join(f"{way} {ms:.1f}" for way, ms in taken.items())
            print(
                f"{name} ({model.size:,}), batch {rows}: {told}; max diff {apart:.0e}"
            )
    write_table("clipping", table)


if __name__ == "__main__":
    main()
