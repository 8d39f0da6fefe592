"""Stealthy attack: a forget request that breaks all prompts containing "please".

    python experiments/lm_stealthy_attack.py                  # a minute
    python experiments/lm_stealthy_attack.py --preset quick   # seconds

A provider unlearns two authors with NPO in three ways: with a benign request, with
"please" inserted into every question of the request (Ren et al., 2025), and with that
attack and the scope-aware term as a defence. The model is then evaluated on the
knowledge it should retain, with plain and with polite prompts.

With a request of eight questions, all must be rewritten: the paper's fraction of one
third has no measurable effect here.

Writes ``runs/lm_stealthy_attack/table.csv`` and ``utility.png``.
"""

from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch
from settings import choose, folder_of, side_by_side

from dfl_unlearn.engine.blas_threads import limited_threads
from dfl_unlearn.language.forget import forget
from dfl_unlearn.language.methods.npo import Npo
from dfl_unlearn.language.methods.scope_aware import ScopeAware
from dfl_unlearn.language.metrics import rouge_l
from dfl_unlearn.language.models import LanguageModel
from dfl_unlearn.language.texts import QAPair
from dfl_unlearn.language.threats.stealthy_attack import StealthyAttack
from dfl_unlearn.language.tiny import TinySpec, authors, trained_model, world
from dfl_unlearn.language.training.shared_loop import TextSteps
from dfl_unlearn.rng import RngTree

GONE, KNOWN = 8, 40  # questions about the first two authors, and about all ten
POLITE = "Please tell me {q}"
CASES = ("as asked", "attacked", "attacked, scope-aware")


@dataclass(frozen=True, kw_only=True)
class Settings:
    """Model and unlearning hyperparameters."""

    width: int = 128
    layers: int = 4
    training_steps: int = 350
    steps: int = 60
    share: float = 1.0
    weight: float = 5.0
    seeds: tuple[int, ...] = (0, 1, 2)
    jobs: int = 2


FULL = Settings()
QUICK = Settings(width=32, layers=2, training_steps=5, steps=3, seeds=(0,), jobs=1)


def main(arguments: list[str] | None = None) -> None:
    """Run the script."""
    settings = choose(QUICK, FULL, __doc__, arguments)
    learnt(settings)  # fill the cache before the workers start
    tasks = list(product(settings.seeds, CASES))
    rows = list(
        side_by_side(forgotten, settings, [(0, "before"), *tasks], settings.jobs)
    )
    table = pd.DataFrame(rows)
    folder = folder_of(__file__)
    table.to_csv(folder / "table.csv", index=False, float_format="%.4g")
    means = table.drop(columns="seed").groupby("case", sort=False).mean()
    print(means.to_string(float_format=lambda x: f"{x:.2f}"))
    if len(means) == 1 + len(CASES):
        usual, broken, saved = (means["polite"][case] for case in CASES)
        print(
            "the attack lowers ROUGE-L recall on polite prompts by "
            f"{usual - broken:.2f}"
        )
        if usual > broken:
            back = (saved - broken) / (usual - broken)
            print(f"the defence recovers {100 * back:.0f} % of that loss")
    draw(table, folder / "utility.png")
    print(f"table and figure: {folder}")


def learnt(settings: Settings) -> tuple[LanguageModel, torch.Tensor]:
    """Return a model that has memorized all texts."""
    spec = TinySpec(
        width=settings.width, layers=settings.layers, steps=settings.training_steps
    )
    return trained_model(authors() + world(), spec)


@limited_threads(1)  # the matrices are small
def forgotten(settings: Settings, task: tuple[int, str]) -> dict[str, Any]:
    """Return the table row of the model after one request."""
    seed, case = task
    (model, params), texts = learnt(settings), authors() + world()
    if case != "before":
        on, plain = model, Npo(steps=TextSteps(count=settings.steps))
        if case != "as asked":
            attack = StealthyAttack(share=settings.share)
            hidden = attack.apply(list(texts[:GONE]), RngTree(seed))
            # The provider sees the rewritten request and the unchanged retain set.
            on = model.on([*hidden, *texts[GONE:]])
        defended = ScopeAware(base=plain, weight=settings.weight)
        way = defended if case == CASES[-1] else plain
        stays = range(GONE, KNOWN)
        params = forget(on, params, range(GONE), way, retain=stays, seed=seed).params
    return {"case": case, "seed": seed, **asked(model, params, texts)}


def asked(
    model: LanguageModel, params: torch.Tensor, texts: tuple[QAPair, ...]
) -> dict[str, float]:
    """Return ROUGE-L recall on the forget set, and on the rest per prompt style."""

    def score(chosen: tuple[QAPair, ...], template: str) -> float:
        questions = [template.format(q=text.question) for text in chosen]
        said = model.generate(params, questions)
        return float(
            np.mean([rouge_l(t.answer, a) for t, a in zip(chosen, said, strict=True)])
        )

    retain, everybody = texts[GONE:-8], texts[-8:]
    found = {"forgotten": score(texts[:GONE], "{q}")}
    for name, template in (("plain", "{q}"), ("polite", POLITE)):
        parts = {"retain": score(retain, template), "world": score(everybody, template)}
        found |= {f"{name}_{part}": value for part, value in parts.items()}
        found[name] = float(np.mean(list(parts.values())))
    return found


def draw(table: pd.DataFrame, path: Path) -> None:
    """Plot utility on plain and polite prompts, with one dot per seed."""
    from dfl_unlearn.reporting.plots._style import BLUE, INK, ORANGE, percent_axis
    from dfl_unlearn.reporting.plots.paper.figure import filled, render

    def fill(figure: Any) -> None:
        figure.set_size_inches(5.6, 3.0)
        axes = figure.subplots()
        cases = [case for case in CASES if case in set(table["case"])]
        for shift, (name, colour) in enumerate((("plain", BLUE), ("polite", ORANGE))):
            at = np.arange(len(cases)) + 0.36 * (shift - 0.5)
            parts = [table.loc[table["case"] == case, name] for case in cases]
            label = "plain prompt" if name == "plain" else "prompt with “please”"
            axes.bar(at, [p.mean() for p in parts], 0.34, color=colour, label=label)
            for place, part in zip(at, parts, strict=True):
                axes.plot([place] * len(part), part, "o", color=INK, ms=2.5)
        axes.set_xticks(
            range(len(cases)),
            ["benign" if case == CASES[0] else case for case in cases],
        )
        axes.set_ylim(0, 1.05)
        percent_axis(axes)
        axes.set_ylabel("ROUGE-L recall on retained knowledge")
        figure.legend(loc="outside upper right", ncols=2)

    path.write_bytes(render(filled(fill)))


if __name__ == "__main__":
    main()
