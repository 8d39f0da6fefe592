"""Peers learn to draw digits and unlearn one. Does a second optimizer help?

    python experiments/image_generation.py                  # 12 minutes; needs MNIST
    python experiments/image_generation.py --preset quick   # seconds, on digits

Zhong, Luo and Liu (2025) unlearn a class of a diffusion model by SFRon, with one Adam
or with two. Here the model is an ``ImageGenerator`` with its default training, on a
ring. Each variant gets the same number of trials on the tuning seeds: every retain rate
with every strength of its ascent. That is ``alpha`` for one optimizer, whose moments
both steps share, and the forget rate for two. The chosen trial has the lowest mean
Fréchet distance among those that draw the class in at most 10 % of their images.

The other seeds compare these two, ``random-label`` with its defaults, and retraining.
Each inexact method is also followed by rounds of training on the retain set.

Writes ``tuning.csv``, ``table.csv`` and a figure per seed, such as ``seed10.png``, to
``runs/image_generation``.
"""

from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path

import pandas as pd
import torch
from settings import choose, folder_of

import dfl_unlearn as dfl
from dfl_unlearn.models.image_judge import Judge
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer


@dataclass(frozen=True, kw_only=True)
class Settings:
    """Data, training, trials, and the seeds with the class that each forgets."""

    dataset: str = "mnist"
    samples: int = 6000
    side: int = 14
    peers: int = 6
    rounds: int = 300
    further_rounds: int = 30
    retain_rates: tuple[float, ...] = (0.001, 0.003)
    alphas: tuple[float, ...] = (0.05, 0.1, 0.2, 0.4)
    forget_rates: tuple[float, ...] = (0.00075, 0.0015, 0.003, 0.006)
    tuning_seeds: tuple[int, ...] = (0, 1)
    tuning_classes: tuple[int, ...] = (4, 3)
    seeds: tuple[int, ...] = (10, 11, 12, 13, 14)
    classes: tuple[int, ...] = (0, 2, 5, 7, 8)


FULL = Settings()
QUICK = Settings(
    dataset="digits",
    side=4,
    peers=3,
    rounds=2,
    further_rounds=1,
    retain_rates=(0.003,),
    alphas=(0.1,),
    forget_rates=(0.004,),
    tuning_seeds=(0,),
    seeds=(10,),
)
ONE, TWO = "sfron", "dual-optim"
DRAWN, FRECHET = "forget-drawn", "retain-frechet"
MOST_DRAWN = 0.1


def main(arguments: list[str] | None = None) -> None:
    """Run the script."""
    settings = choose(QUICK, FULL, __doc__, arguments)
    folder = folder_of(__file__)
    tuning = pd.DataFrame(
        row
        for seed, label in zip(
            settings.tuning_seeds, settings.tuning_classes, strict=False
        )
        for row in trials(settings, seed, label)
    )
    tuning.to_csv(folder / "tuning.csv", index=False, float_format="%.4g")
    best = {name: best_trial(tuning[tuning.protocol == name]) for name in (ONE, TWO)}
    print(f"chosen retain rate and strength: {best}", flush=True)
    methods = {name: variant(name, *trial) for name, trial in best.items()}
    methods["random-label"] = dfl.AtPeer.for_network("random-label")
    rows = []
    for seed, label in zip(settings.seeds, settings.classes, strict=False):
        rows += compared(settings, seed, label, methods, folder)
        table = pd.DataFrame(rows)
        table.to_csv(folder / "table.csv", index=False, float_format="%.4g")
        print(f"seed {seed} is done", flush=True)
    by_protocol = table.groupby(["protocol", "further_rounds"], sort=False)
    scores = by_protocol[[DRAWN, FRECHET, "others-drawn"]]
    print(scores.agg(["median", "min", "max"]).round(3).to_string())
    print(f"tables and figures: {folder}")


def trained(settings: Settings, seed: int) -> dfl.TrainedRun:
    """Return a generator that was trained with the default settings."""
    subset = {"rows": settings.samples, "test_rows": settings.samples // 12}
    data = dfl.PeerData.load(
        settings.dataset,
        peers=settings.peers,
        seed=seed,
        dataset_options=subset if settings.dataset == "mnist" else None,
    )
    model = dfl.ImageGenerator.for_data(data, side=settings.side)
    config = dfl.converging(data, model, rounds=settings.rounds, seed=seed)
    return dfl.simulate("ring", data, model, replace(config, evaluate_every=0))


def variant(name: str, retain_rate: float, strength: float) -> dfl.AtPeer:
    """Return SFRon with one Adam or with two; both take the same steps."""
    adam = LocalOptimizer(kind="adam", learning_rate=retain_rate)
    if name == ONE:
        return dfl.AtPeer.for_network(ONE, optimizer=adam, alpha=strength)
    forget = replace(adam, learning_rate=strength)
    return dfl.AtPeer.for_network(TWO, forget_optimizer=forget, retain_optimizer=adam)


def trials(settings: Settings, seed: int, label: int) -> list[dict[str, object]]:
    """Return the scores of all trials of both variants on one tuning seed."""
    run, rows = trained(settings, seed), []
    for name, strengths in ((ONE, settings.alphas), (TWO, settings.forget_rates)):
        for rate, strength in product(settings.retain_rates, strengths):
            protocol = variant(name, rate, strength)
            outcome = dfl.unlearn(run, dfl.ForgetRequest.class_(label), protocol)
            trial = {"protocol": name, "retain_rate": rate, "strength": strength}
            rows.append({"seed": seed, "class": label, **trial, **scores(outcome)})
    return rows


def best_trial(rows: pd.DataFrame) -> tuple[float, float]:
    """Return the best retain rate and strength; if none forgets, the nearest to it."""
    means = rows.groupby(["retain_rate", "strength"])[[DRAWN, FRECHET]].mean()
    means[DRAWN] = means[DRAWN].clip(lower=MOST_DRAWN)
    rate, strength = means.sort_values([DRAWN, FRECHET]).index[0]
    return float(rate), float(strength)


def compared(
    settings: Settings,
    seed: int,
    label: int,
    methods: dict[str, dfl.AtPeer],
    folder: Path,
) -> list[dict[str, object]]:
    """Return the scores of all protocols on one seed, and save their images."""
    run, request = trained(settings, seed), dfl.ForgetRequest.class_(label)
    protocols = {(name, 0): name for name in ("retrain", "fast-retrain")}
    for rounds, name in product((0, settings.further_rounds), methods):
        protocols[name, rounds] = replace(methods[name], gossip_rounds=rounds)
    outcomes = {key: dfl.unlearn(run, request, x) for key, x in protocols.items()}
    dfl.plot(list(outcomes.values()), "pictures").save(
        folder / f"seed{seed}.png", dpi=110
    )
    measured = {("before", 0): scores(outcomes["retrain", 0], "before")}
    for key, outcome in outcomes.items():
        measured[key] = scores(outcome) | {
            "gradients": outcome.cost.gradient_evaluations
        }
    return [
        {"seed": seed, "class": label, "protocol": name, "further_rounds": rounds, **x}
        for (name, rounds), x in measured.items()
    ]


def scores(outcome: dfl.Outcome, world: str = "after") -> dict[str, float]:
    """Return the metrics of peer 0, and the share of its other digits that pass."""
    run = outcome.run
    view = dfl.EvaluationView.of(outcome).only(0).at(world)
    values = {name: float(dfl.metrics.get(name)(view)) for name in (DRAWN, FRECHET)}
    others = [x for x in range(run.data.num_classes) if x != outcome.request.class_id]
    labels = torch.tensor(others).repeat(50)
    params = view.state.params[0]
    judged = Judge.of(run.model, run.data).classes(run.model.generate(params, labels))
    return values | {"others-drawn": float((judged == labels).double().mean())}


if __name__ == "__main__":
    main()
