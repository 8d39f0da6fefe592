"""The default network of eight peers is fast from its first result on."""

import subprocess
import sys

import pytest
import torch
from networks import needs_a_compiler

import dfl_unlearn as dfl
from dfl_unlearn.engine.kernels.selection import with_auto_kernel_resolved

FIRST_COMPARISON = """
import sys
import dfl_unlearn as dfl
run = dfl.simulate("ring", dfl.PeerData.load("digits", peers=4), "logistic", rounds=2)
str(dfl.compare(run, dfl.ForgetRequest.whole_peer(3), ["fast-retrain"]))
print("scipy.stats" in sys.modules)
"""


@needs_a_compiler
@pytest.mark.skipif(
    torch.backends.cpu.get_cpu_capability() not in ("AVX2", "AVX512"),
    reason="auto takes the compiled kernel only with AVX2",
)
def test_eight_peers_take_the_compiled_kernel_unless_they_recorded_another():
    data = dfl.PeerData.load("digits", peers=8)
    short = dfl.simulate("ring", data, "logistic", rounds=2)
    assert short.info["arithmetic"]["kernel"] == "stacked"
    given = data, short.model, dfl.converging(data, short.model)
    assert with_auto_kernel_resolved(*given).kernel == "compiled"
    assert with_auto_kernel_resolved(*given, "stacked").kernel == "stacked"


@pytest.mark.long
def test_a_first_comparison_does_not_import_scipy_stats():
    command = [sys.executable, "-c", FIRST_COMPARISON]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["False"]
