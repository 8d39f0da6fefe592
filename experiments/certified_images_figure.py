"""The figure of ``certified_images.py``: what is kept and what is gone, as bars."""

from pathlib import Path

import pandas as pd
from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from dfl_unlearn.plots._style import GREY, INK, STATUS, STYLE

NAMES = {
    "before": "Before the request",
    "newton-fisher": "Newton/Fisher",
    "rr-du": "RR-DU",
    "retrain": "Retraining",
    "fine-tune": "Fine-tuning, 10 rounds",
}
CLAIMS = {
    "exact": "exact",
    "certified": "certified",
    "certified_conditional": "certified if the extractor never saw these images",
    "heuristic": "heuristic",
    "none": "no certificate",
}
BEFORE = {"facecolor": "#b6bcc6", "edgecolor": "#b6bcc6"}


def draw(table: pd.DataFrame, setting: str, path: Path) -> None:
    """Write the figure: a bar is the mean of all cases, its line their range."""
    of = dict(list(table.groupby("request")))
    names, kept = dict(NAMES), [of["peer"], of["row"]]
    names["dp-gossip"] = "Private training, for one row"
    if "nothing" in of:
        kept.append(of["nothing"].nlargest(1, "accuracy"))
        best = kept[-1].method.item()
        names[best] = f"No pretraining ({best})"
    panels = (
        ("A peer is forgotten", "test accuracy", pd.concat(kept), "accuracy"),
        ("A class is forgotten", "its images recognized", of["class"], "left"),
        ("A backdoor is forgotten", "the trigger works", of["backdoor"], "left"),
    )
    with rc_context(STYLE):
        figure = Figure(figsize=(8.4, 3.7), layout="constrained")
        figure.get_layout_engine().set(rect=(0, 0, 1, 0.84))
        figure.text(
            0.01, 0.935, "Forgetting with a certificate", size=13, weight="bold"
        )
        figure.text(0.01, 0.875, f"{setting}; ε = 1, δ = 10⁻⁵", color=GREY)
        row = figure.subplots(1, 3, sharey=True)
        for axes, (title, unit, lines, column) in zip(row, panels, strict=True):
            axes.set_title(title, pad=17)
            axes.text(0, 1.02, unit, color=GREY, transform=axes.transAxes)
            bars(axes, lines, column, list(names))
        row[0].set_yticks(range(len(names)), names.values())
        row[0].set_ylim(len(names) - 0.5, -0.6)
        shown = set(table[table.method.isin(names)].status)
        keys = [Patch(label=CLAIMS[s], **STATUS[s]) for s in CLAIMS if s in shown]
        figure.legend(handles=keys, loc="lower right", bbox_to_anchor=(0.93, 0.02))
        figure.savefig(path, dpi=180)


def bars(axes: Axes, lines: pd.DataFrame, column: str, methods: list[str]) -> None:
    """Draw one bar for each method, coloured by the weakest claim of its cases."""
    places = []
    for place, method in enumerate(methods):
        cases = lines[lines.method == method]
        if cases.empty:
            continue
        places.append(place)
        values = cases[column]
        claims = [status for status in CLAIMS if status in set(cases.status)]
        style = STATUS[claims[-1]] if claims else BEFORE
        axes.barh(place, values.mean(), height=0.62, linewidth=0.8, **style)
        axes.hlines(place, values.min(), values.max(), color=INK, linewidth=0.9)
        axes.text(values.max() + 2.5, place, f"{values.mean():.1f} %", va="center")
    axes.set(xlim=(0, 112), xticks=[])
    axes.spines["bottom"].set_visible(False)
    axes.spines["left"].set_bounds(-0.5, places[-1] + 0.5)
    axes.tick_params(axis="y", length=0, labelsize=9.5)
