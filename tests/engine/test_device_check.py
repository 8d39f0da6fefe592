"""``benchmarks/device.py --check`` passes on the stand-in GPU, and can fail."""

import runpy
import sys
from itertools import islice
from pathlib import Path

import pytest
import torch
from stand_in_device import KIND, StandIn

from dfl_unlearn.unlearning.contracts import unlearners

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
# Those that take the same steps for a linear model as for the CNN.
ON_BOTH_MODELS = set(unlearners) - {
    "certified-removal",
    "langevin",
    "newton-fisher",
    "one-shot-newton",
    "fast-retrain",
    "rr-du",
}

pytestmark = pytest.mark.long


@pytest.fixture
def command(monkeypatch, capsys):
    """Run the command; return its exit code and each case's verdict."""
    monkeypatch.syspath_prepend(BENCHMARKS)
    monkeypatch.setattr(sys, "argv", ["device.py", "--check"])
    # The script removes this variable. Unless it is restored, the workers of later
    # tests get other BLAS kernels than this process.
    monkeypatch.delenv("OPENBLAS_CORETYPE", raising=False)

    def run(gpu):
        with gpu.as_gpu(monkeypatch), pytest.raises(SystemExit) as end:
            runpy.run_path(str(BENCHMARKS / "device.py"), run_name="__main__")
        lines = capsys.readouterr().out.splitlines()[1:-1]
        return end.value.code, dict(line.split(": ", 1) for line in lines)

    return run


@pytest.mark.parametrize(
    "skipped",
    [
        ("evaluation, all metrics", *(f"{name}, logistic" for name in ON_BOTH_MODELS)),
        pytest.param((), marks=pytest.mark.slow),
    ],
    ids=["quick cases", "all cases"],
)
def test_training_every_protocol_and_evaluation_agree(command, monkeypatch, skipped):
    from others import device_check

    chosen = [case for case in device_check.cases() if case[0] not in skipped]
    monkeypatch.setattr(device_check, "cases", lambda: chosen)
    gpu = StandIn(current=False)
    code, verdicts = command(gpu)
    assert code == 0, {name: x for name, x in verdicts.items() if x[0].isupper()}
    parts = {name.split(",")[0] for name in verdicts}
    assert parts == {"training", *unlearners, "evaluation"}
    refused = {name.split(",")[0] for name, x in verdicts.items() if "agrees" not in x}
    assert refused <= {"fed-eraser", "fed-osd", "fed-recovery", "pdudt"}
    assert not gpu.rounded


class Faulty(StandIn):
    """Its convolutions are wrong by a hundredth."""

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = super().__torch_dispatch__(func, types, args, kwargs)
        if func is torch.ops.aten.convolution.default and result.device.type == KIND:
            result.inner.mul_(1.01)
        return result


def test_a_gpu_that_computes_wrongly_fails(command, monkeypatch):
    from others import device_check

    first = list(islice(device_check.cases(), 2))
    monkeypatch.setattr(device_check, "cases", lambda: first)
    code, verdicts = command(Faulty())
    assert code == 1
    assert verdicts["training, mlp"].startswith("agrees")
    assert verdicts["training, cnn"].startswith("DIFFERS")
