"""Unlearning one identity from a vision-language model with a single image.

    python experiments/vlm_siu.py                  # five minutes
    python experiments/vlm_siu.py --preset quick   # barely trained, seconds

A small LLaVA recognizes eight fictitious creatures and knows one fact about each. It
unlearns one of them from a single image, with SIU and with baseline methods. It is then
asked to name the creatures in new images, and where each of them lives.

Writes ``runs/vlm_siu/table.csv``: the fraction of new images in which the target is
still named (lower is better), the same for the other creatures, whether the target's
fact (which should be retained) and the others' facts are still known, and the MMUBench
metrics (see ``language.multimodal.metrics``). The small model answers no to every "Is X
in the picture?", so ``generality`` depends on names alone. ``answers.png`` shows each
model's answers for new images.
"""

from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch
from settings import choose, folder_of

from dfl_unlearn.engine.blas_threads import limited_threads
from dfl_unlearn.language.forget import forget
from dfl_unlearn.language.methods.idk import Idk
from dfl_unlearn.language.methods.kl_min import KlMin
from dfl_unlearn.language.methods.lm_gradient_ascent import TextGradientAscent
from dfl_unlearn.language.models import LoraModel
from dfl_unlearn.language.multimodal.data import VisualQA
from dfl_unlearn.language.multimodal.metrics import visual_scores
from dfl_unlearn.language.multimodal.siu import Siu
from dfl_unlearn.language.multimodal.tiny import (
    TinyVisualSpec,
    concepts,
    naming,
    trained_model,
)
from dfl_unlearn.language.texts import QAPair
from dfl_unlearn.language.training.shared_loop import TextSteps
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer

PICTURES = 4  # new images per creature


@dataclass(frozen=True, kw_only=True)
class Settings:
    """Model, and the identities to unlearn."""

    width: int = 128
    layers: int = 4
    training_steps: int = 300
    steps: int = 15
    rank: int = 16
    who: tuple[int, ...] = (0, 3, 6)


FULL = Settings()
QUICK = Settings(width=32, layers=2, training_steps=4, steps=2, rank=4, who=(0,))


@limited_threads(1)  # the matrices are small
def main(arguments: list[str] | None = None) -> None:
    """Run the script."""
    settings = choose(QUICK, FULL, __doc__, arguments)
    spec = TinyVisualSpec(
        width=settings.width, layers=settings.layers, steps=settings.training_steps
    )
    model, params = trained_model(spec)
    known = concepts()
    rows, heard = [], {}
    for who in settings.who:
        steps = TextSteps(
            count=settings.steps,
            batch_size=4,
            optimizer=LocalOptimizer(kind="adamw", learning_rate=3e-3),
        )
        others = tuple(c for c in known if c is not known[who])
        ways: dict[str, Any] = {
            "siu": Siu(concept=known[who], others=others, steps=steps),
            "refusals (PO)": Idk(steps=steps, retain_weight=0.0),
            "ascent (GA)": TextGradientAscent(steps=steps),
            "ascent, held back (GA+KL)": KlMin(steps=steps),
        }
        # Each method gets one image of the target, and the other creatures' facts.
        seen: list[QAPair] = [naming(who, 0), *(c.facts[0] for c in others)]
        adapter = LoraModel(
            model.network(params), model.encoder, seen, rank=settings.rank
        )
        fresh = adapter.init(RngTree(0))
        after = {
            name: forget(adapter, fresh, [0], w, seed=who) for name, w in ways.items()
        }
        states = {
            "before": fresh,
            **{name: done.params for name, done in after.items()},
        }
        for name, state in states.items():
            rows.append({"way": name, **asked(adapter, state, fresh, who)})
            heard[name] = adapter.generate(state, one_each(1000), most_tokens=8)
    table = pd.DataFrame(rows)
    folder = folder_of(__file__)
    table.to_csv(folder / "table.csv", index=False, float_format="%.4g")
    draw(heard, known[settings.who[-1]].name, folder / "answers.png")
    means = table.drop(columns="says").groupby("way", sort=False).mean()
    print(means.to_string(float_format=lambda x: f"{x:.2f}"))
    print("for example:")
    for row in rows[: 1 + len(ways)]:
        print(f"  {row['way']}: {row['says']!r}")
    print(f"table and figure: {folder}")


def one_each(seed: int) -> list[VisualQA]:
    """Return a naming question with an image for every creature."""
    return [naming(k, seed) for k in range(8)]


def draw(heard: dict[str, list[str]], gone: str, path: Path) -> None:
    """Draw a new image of every creature, with each model's answer."""
    from dfl_unlearn.reporting.plots._style import INK, RED
    from dfl_unlearn.reporting.plots.paper.figure import filled, render

    def fill(figure: Any) -> None:
        figure.set_size_inches(10.0, 1.6 + 0.24 * len(heard))
        panels = figure.subplots(
            2, 9, height_ratios=[5, len(heard)], width_ratios=[1.9] + [1] * 8
        )
        for axes in panels.flat:
            axes.set_axis_off()
        for axes in panels[1]:
            axes.set_ylim(len(heard) - 0.5, -0.5)
        for row, way in enumerate(heard):
            panels[1, 0].text(1, row, way, ha="right", va="center", fontsize=8)
        for k, question in enumerate(one_each(1000)):
            picture, words = panels[:, k + 1]
            picture.imshow(question.picture)
            picture.set_title(question.value, fontsize=9, loc="center")
            for row, answers in enumerate(heard.values()):
                colour = INK if question.value in answers[k] else RED
                said = shortened(answers[k])
                words.text(
                    0.5, row, said, color=colour, ha="center", va="center", fontsize=8
                )
        figure.suptitle(f"Answers after unlearning {gone}", fontsize=10)

    path.write_bytes(render(filled(fill)))


def shortened(said: str) -> str:
    """Return the printable part of an answer, without its template words."""
    for start in ("The picture shows ", "This is ", "It is "):
        said = said.removeprefix(start)
    readable = "".join(c for c in said if c.isprintable() and c != "\ufffd")
    short = readable.strip(" .") or "?"
    return short if len(short) <= 11 else f"{short[:9]}…"


def asked(
    model: LoraModel, params: torch.Tensor, before: torch.Tensor, who: int
) -> dict[str, Any]:
    """Return a model's naming accuracy, fact recall and MMUBench metrics."""
    new = [naming(k, 1000 + seed) for k in range(8) for seed in range(PICTURES)]
    said = model.generate(params, new)
    named = np.array([q.value in a for q, a in zip(new, said, strict=True)])
    named = named.reshape(8, PICTURES).mean(axis=1)
    facts = [concept.facts[0] for concept in concepts()]
    told = model.generate(params, facts)
    right = np.array([q.value in a for q, a in zip(facts, told, strict=True)])
    pictures = [text.picture for text in new if text.value == concepts()[who].name]
    rest = [q for q in (*new, *facts) if q.subject != concepts()[who].name]
    found = visual_scores(
        model,
        params,
        before,
        concepts()[who],
        [picture for picture in pictures if picture is not None],
        rest,
    )
    return {
        "named": named[who],
        "others_named": np.delete(named, who).mean(),
        "fact": float(right[who]),
        "others_facts": np.delete(right, who).mean(),
        **asdict(found),
        "says": said[who * PICTURES],
    }


if __name__ == "__main__":
    main()
