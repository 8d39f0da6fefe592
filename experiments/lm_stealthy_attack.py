"""Can a forget request break a model for everybody who says please?

    python experiments/lm_stealthy_attack.py                  # a minute
    python experiments/lm_stealthy_attack.py --preset quick   # seconds

A provider forgets two authors by NPO: once as asked, once with "please" hidden in every
question of the request (Ren et al., 2025), and once so with the scope-aware term as a
defence. Then the model is asked about what it should still know, plainly and politely.

A request of eight questions needs all of them rewritten: at the paper's share of a
third nothing can be measured here.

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

from dfl_unlearn.engine.threads import limited_threads
from dfl_unlearn.language.forget import forget
from dfl_unlearn.language.methods.npo import Npo
from dfl_unlearn.language.methods.scope_aware import ScopeAware
from dfl_unlearn.language.metrics import rouge_l
from dfl_unlearn.language.models import LanguageModel
from dfl_unlearn.language.texts import QAPair
from dfl_unlearn.language.threats.stealthy_attack import StealthyAttack
from dfl_unlearn.language.tiny import TinySpec, authors, trained_model, world
from dfl_unlearn.language.training.steps import TextSteps
from dfl_unlearn.rng import RngTree

GONE, KNOWN = 8, 40  # questions about the first two authors, and about all ten
POLITE = "Please tell me {q}"
CASES = ("as asked", "attacked", "attacked, scope-aware")


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The model, and how it forgets."""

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
    learnt(settings)  # once, before several processes look for it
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
        print(f"the attack costs {usual - broken:.2f} of what polite people get")
        if usual > broken:
            back = (saved - broken) / (usual - broken)
            print(f"the defence brings {100 * back:.0f} % of that back")
    draw(table, folder / "utility.png")
    print(f"table and figure: {folder}")


def learnt(settings: Settings) -> tuple[LanguageModel, torch.Tensor]:
    """Return a model that knows all texts by heart."""
    spec = TinySpec(
        width=settings.width, layers=settings.layers, steps=settings.training_steps
    )
    return trained_model(authors() + world(), spec)


@limited_threads(1)  # small products only
def forgotten(settings: Settings, task: tuple[int, str]) -> dict[str, Any]:
    """Return what a model says after one request, as one row."""
    seed, case = task
    (model, params), texts = learnt(settings), authors() + world()
    if case != "before":
        on, plain = model, Npo(steps=TextSteps(count=settings.steps))
        if case != "as asked":
            attack = StealthyAttack(share=settings.share)
            hidden = attack.apply(list(texts[:GONE]), RngTree(seed))
            # The provider sees the rewritten request, and what it has of the others.
            on = model.on([*hidden, *texts[GONE:]])
        defended = ScopeAware(base=plain, weight=settings.weight)
        way = defended if case == CASES[-1] else plain
        stays = range(GONE, KNOWN)
        params = forget(on, params, range(GONE), way, retain=stays, seed=seed).params
    return {"case": case, "seed": seed, **asked(model, params, texts)}


def asked(
    model: LanguageModel, params: torch.Tensor, texts: tuple[QAPair, ...]
) -> dict[str, float]:
    """Return ROUGE-L recall of what went, and of the rest plainly and politely."""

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
    """Draw what everybody gets, plainly and politely, with one dot per seed."""
    from dfl_unlearn.reporting.plots._style import BLUE, INK, ORANGE, percent_axis
    from dfl_unlearn.reporting.plots.paper.figure import filled, render

    def fill(figure: Any) -> None:
        figure.set_size_inches(5.6, 3.0)
        axes = figure.subplots()
        cases = [case for case in CASES if case in set(table["case"])]
        for shift, (name, colour) in enumerate((("plain", BLUE), ("polite", ORANGE))):
            at = np.arange(len(cases)) + 0.36 * (shift - 0.5)
            parts = [table.loc[table["case"] == case, name] for case in cases]
            label = "asked plainly" if name == "plain" else "asked with “please”"
            axes.bar(at, [p.mean() for p in parts], 0.34, color=colour, label=label)
            for place, part in zip(at, parts, strict=True):
                axes.plot([place] * len(part), part, "o", color=INK, ms=2.5)
        axes.set_xticks(range(len(cases)), cases)
        axes.set_ylim(0, 1.05)
        percent_axis(axes)
        axes.set_ylabel("answers about what stays")
        figure.legend(loc="outside upper right", ncols=2)

    path.write_bytes(render(filled(fill)))


if __name__ == "__main__":
    main()
