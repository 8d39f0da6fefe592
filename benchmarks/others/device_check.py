"""The cases of ``device.py --check``: small jobs on the CPU and on another device."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import cache, partial
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from torch import nn

from dfl_unlearn import (
    DpGossip,
    FlatModel,
    ForgetRequest,
    LocalSteps,
    PeerData,
    SimulationConfig,
    TrainedRun,
    evaluate,
    simulate,
    unlearn,
)
from dfl_unlearn._core.progress import showing_progress
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.evaluation.metrics import metrics
from dfl_unlearn.models.zoo import models
from dfl_unlearn.unlearning import attempt_identity
from dfl_unlearn.unlearning.contracts import unlearners
from dfl_unlearn.unlearning.support import support_of

Values = Mapping[str, Any]  # name -> number or array
Case = Callable[[str], Values]  # computes them on a device
TOLERANCES = {"float32": 1e-4, "float64": 1e-6}  # of the largest value, or absolute

PLAIN = SimulationConfig.plain(rounds=3, evaluate_every=0, dtype="float64", seed=0)
SINGLE = replace(PLAIN, dtype="float32", local=LocalSteps(steps=2, batch_size=8))
PRIVATE = DpGossip(clip_norm=6.0, noise_multiplier=1.0, rate=1.0)
TRAININGS = {
    "mlp": ("mlp", SINGLE),
    "cnn": ("cnn", SINGLE),
    "batch normalization": ("normalized", SINGLE),
    "lstm": ("lstm", SINGLE),
    "adam": ("mlp", replace(PLAIN, local=LocalSteps(optimizer="adam"))),
    "private": (
        "cnn",
        replace(PLAIN, trainer=replace(PRIVATE, clip_norm=0.5, rate=0.5)),
    ),
}
SHORT = {
    "rr-du": {"hops": 8},
    "fine-tune": {"rounds": 2},
    "langevin": {"epsilon": 8.0},
    "projected-ascent": {"steps": 3},
    "at-peer": {"method": "scrub"},
}
CONVEX_ONLY = ("certified-removal", "langevin")


class Reader(nn.Module):
    """Reads an image row by row."""

    def __init__(self) -> None:
        super().__init__()
        self.rows, self.last = nn.LSTM(4, 4, batch_first=True), nn.Linear(4, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.rows.flatten_parameters()
        return self.last(self.rows(x[:, 0])[0][:, -1])


def model_of(name: str) -> FlatModel:
    """Return a small classifier of 4 x 4 images."""
    if name in models:
        return models.build(name, input_shape=(1, 4, 4), num_classes=3, l2=0.1)
    middle = {
        "cnn": nn.Tanh(),
        "normalized": nn.BatchNorm2d(2),
        "dropout": nn.Dropout(),
    }
    module = (
        nn.Sequential(nn.Conv2d(1, 2, 3), middle[name], nn.Flatten(), nn.Linear(8, 3))
        if name in middle
        else Reader()
    )
    return FlatModel.from_module(module, "cross-entropy", l2=0.1, start="fresh")


def train(model: str, config: SimulationConfig, device: str) -> TrainedRun:
    """Train four peers on three noisy patterns."""
    draws, labels = torch.Generator().manual_seed(0), torch.arange(144) % 3
    noise = torch.rand(3 + len(labels), 1, 4, 4, generator=draws)
    inputs, sizes = (noise[labels] + noise[3:]) / 2, [24] * 4 + [48]
    *own, test = zip(inputs.split(sizes), labels.split(sizes), strict=True)
    data = PeerData.from_tensors(own, test, feature_bound=1.0)
    return simulate("ring", data, model_of(model), replace(config, device=device))


def training(model: str, config: SimulationConfig, device: str) -> Values:
    """Return the results of a training, which must repeat bit for bit."""
    run, again = (train(model, config, device) for _ in range(2))
    if run.digest != again.digest:
        raise RuntimeError("two equal runs have different digests")
    return {"params": run.state.params.numpy(), "loss": run.history.loss}


def dropout(device: str) -> Values:
    """Return whether masks repeat with the seed and change with the round.

    The masks themselves depend on the device. With a tiny learning rate and full
    batches, only they change the loss.
    """
    still = LocalSteps(learning_rate=1e-12, batch_size=None)
    losses = training("dropout", replace(PLAIN, local=still, evaluate_every=1), device)
    return {"new masks": float(np.ptp(losses["loss"], axis=0).max() > 1e-6)}


def cases() -> Iterator[tuple[str, str, Case]]:
    """Yield the name, floating-point type and function of every case."""

    @cache
    def trained(model: str, private: bool, device: str) -> TrainedRun:
        config = replace(PLAIN, trainer=PRIVATE) if private else PLAIN
        return train(model, config, device)

    def outcome(name: str, model: str, device: str, **options: Any) -> Any:
        protocol = unlearners.build(name, **SHORT.get(name, {}))
        support = support_of(protocol)
        request = ForgetRequest.whole_peer(1)
        if "samples" in (support.kinds or {"samples"}):
            request = ForgetRequest.samples(1, range(6))
        run = trained(model, support.needs_private, device)
        return unlearn(run, request, protocol, **options)

    def unlearning(name: str, model: str, device: str) -> Values:
        return {"params": outcome(name, model, device).state.params.numpy()}

    def evaluation(optional: Iterable[str], device: str) -> Values:
        done = outcome("fine-tune", "cnn", device, reference=True)
        return {
            "{metric} of {set}, {world}, peer {peer}".format_map(row): row["value"]
            for row in evaluate(done, optional=optional).rows
            if "time" not in row["metric"] and "seconds" not in row["metric"]
        }

    for name, (model, config) in TRAININGS.items():
        yield f"training, {name}", config.dtype, partial(training, model, config)
    yield "training, dropout", "float64", dropout
    for name in unlearners:
        for model in ("logistic",) if name in CONVEX_ONLY else ("logistic", "cnn"):
            yield f"{name}, {model}", "float64", partial(unlearning, name, model)
    yield "evaluation, default metrics", "float64", partial(evaluation, ())
    yield "evaluation, all metrics", "float64", partial(evaluation, list(metrics))


def distance(expected: Values, found: Values) -> tuple[float, str]:
    """Return the largest difference, relative to values above 1, and its name."""
    if missing := expected.keys() ^ found.keys():
        return np.inf, min(missing)
    distances = []
    for name in expected:
        a, b = (np.atleast_1d(np.asarray(x[name], float)) for x in (expected, found))
        differs = (a != b) & ~(np.isnan(a) & np.isnan(b))
        scale = np.abs(a[np.isfinite(a)]).max(initial=1.0)
        apart = np.abs(a[differs] - b[differs]).max(initial=0.0) / scale
        distances.append((np.inf if np.isnan(apart) else float(apart), name))
    return max(distances)


def verdict(case: Case, device: str, tolerance: float) -> str:
    """Run a case on both devices; a verdict in capitals is a failure."""
    expected = case("cpu")
    try:
        apart, name = distance(expected, case(device))
    except Exception as error:  # the other cases are still of interest
        if isinstance(error, UnsupportedRequestError) and "device" in str(error):
            return "refused, runs only on the CPU"
        return f"FAILED with {type(error).__name__}: {str(error)[:200]}"
    if apart > tolerance:
        return f"DIFFERS by {apart:.1e} in {name}"
    return f"agrees within {apart:.1e}"


def check(device: str) -> int:
    """Print a line per case, and return the exit code."""
    config = SimulationConfig.plain(device=device)
    config.placement.check()
    print(f"{config.placement.name} against the CPU, torch {torch.__version__}")
    # The noise of a request depends on the run's settings; here it must be equal.
    settings = attempt_identity.describe_config
    same_noise = patch.object(
        attempt_identity,
        "describe_config",
        lambda config: settings(replace(config, device="cpu")),
    )
    failures = []
    with same_noise, showing_progress(False):
        for name, dtype, case in cases():
            text = verdict(case, device, TOLERANCES[dtype])
            print(f"{name}: {text}", flush=True)
            failures += [name] if text[0].isupper() else []
    print(f"failed: {'; '.join(failures)}" if failures else "no case failed")
    return 1 if failures else 0
