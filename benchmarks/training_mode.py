"""Score of default ``fast-retrain`` on networks with dropout or noise, and two worlds.

Peers and learning rates are those of ``exact_networks.py``. For each seed, it
prints the accuracy in percent or the mean squared error of ``retrain`` and of
``fast-retrain``. The second world has other samples at the forgotten peer, and must
give the same bits. Needs ``DFL_UNLEARN_DATA``.

    python benchmarks/training_mode.py                # all tasks, half an hour
    python benchmarks/training_mode.py "small denoiser"
"""

import argparse
from dataclasses import replace

import pandas as pd
import torch
from exact_networks import planned, tuned_rate
from torch import nn
from users_models import ADAM, Task, Transformer, images, mlp
from users_models import TASKS as TWENTY

import dfl_unlearn as dfl
from dfl_unlearn.data.batch import TensorBatch

SEEDS = 81, 82, 83
REQUEST = dfl.ForgetRequest.whole_peer(3)
NOISE = 1.0  # its standard deviation, which equals that of the pixels


class Denoiser(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = mlp(196, 256, 256, 196)

    def forward(self, x):
        return self.layers(x + NOISE * torch.randn_like(x) if self.training else x)


def pictures(count):
    """Return pictures as inputs and targets; the test inputs have fixed noise."""
    clean = images("mnist", count, 14)[0].flatten(1)
    inputs, generator = clean.clone(), torch.Generator().manual_seed(0)
    inputs[count:] = torch.normal(clean[count:], NOISE, generator=generator)
    return inputs, clean


def denoising(count):
    return Task(
        lambda: pictures(count), Denoiser, False, 200, 0.004, ADAM, loss=nn.MSELoss()
    )


def mlp_with_dropout():
    flatten, first, _, second, _, head = mlp(256, 128, 128, 10)
    hidden = first, nn.ReLU(), nn.Dropout(0.5), second, nn.ReLU(), nn.Dropout(0.5)
    return nn.Sequential(flatten, nn.Dropout(0.2), *hidden, head)


TASKS = {
    "MLP": Task(lambda: images("mnist", 4_000, 16), mlp_with_dropout, False, 200, 0.05),
    "Kaiming CNN": TWENTY["Kaiming CNN"],
    "transformer": replace(
        TWENTY["transformer"], module=lambda: Transformer(dropout=0.1), rounds=100
    ),
    "small denoiser": denoising(4_000),
    "denoiser": denoising(8_000),
}


def score(outcome):
    name = outcome.run.score
    value = dfl.evaluate(outcome, f"test-{name}", "after").rows[0]["value"]
    return 100 * value if name == "accuracy" else value


def other_world(run):
    """Return the run as ``planned`` makes it, with the forgotten inputs negated."""
    store = run.data.store
    inputs = store.inputs.clone()
    inputs[run.resolved(REQUEST).mask(run.data)] *= -1
    data = replace(run.data, store=TensorBatch(inputs, store.labels))
    other = dfl.simulate(run.topology, data, run.model, replace(run.config, rounds=1))
    assert not other.state.params.equal(run.state.params)
    return other.replaced(config=run.config)


def compared(run):
    fast = dfl.unlearn(run, REQUEST, "fast-retrain")
    twin = dfl.unlearn(other_world(run), REQUEST, "fast-retrain")
    return {
        "solver": fast.chosen["solver"],
        "retrain": score(dfl.unlearn(run, REQUEST, "retrain")),
        "fast-retrain": score(fast),
        "worlds equal": fast.state.params.equal(twin.state.params),
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tasks", nargs="*", default=TASKS)
    for name in parser.parse_args().tasks:
        rate = tuned_rate(TASKS[name])
        rows = [compared(planned(TASKS[name], rate, seed)) for seed in SEEDS]
        print(f"{name}, learning rate {rate:g}")
        print(pd.DataFrame(rows, SEEDS).round(4).to_string(), flush=True)


if __name__ == "__main__":
    main()
