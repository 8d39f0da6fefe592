"""Draw the README's picture from the run that ``dfl-unlearn demo`` stored.

Usage: ``python docs/_site/demo_figure.py runs/demo docs/demo.png``
"""

import argparse
from pathlib import Path

import matplotlib as mpl
import numpy as np
from matplotlib.cm import ScalarMappable
from matplotlib.colors import Normalize
from matplotlib.figure import Figure
from matplotlib.ticker import PercentFormatter
from PIL import Image

from dfl_unlearn import evaluate, influence, load_run
from dfl_unlearn.reporting.plots._style import INFLUENCE, STYLE
from dfl_unlearn.reporting.plots.paper.draw_topology import (
    draw_topology_with_influence,
    node_positions,
)
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes

PROTOCOLS = ("fine-tune", "newton-fisher", "rr-du", "retrain")


def attack_success(outcome, world: str) -> np.ndarray:
    """Return each peer's attack success rate ``before`` or ``after`` unlearning."""
    rows = evaluate(outcome, "attack-success").rows
    rates = {row["peer"]: row["value"] for row in rows if row["world"] == world}
    return np.array([rates[peer] for peer in range(outcome.run.topology.n)])


@mpl.rc_context(STYLE)
def demo_figure(folder: Path) -> Figure:
    """Return the influence by round, above the attack success rate by protocol."""
    run = load_run(folder)
    outcomes = {outcome.label: outcome for outcome in load_outcomes(run)}
    source = outcomes["retrain"].request.requester
    trace = influence(run, source)
    shares = {f"round {trace.rounds[k]}": trace.shares()[k] for k in (0, 1, 2, 3, -1)}
    rates = {"before": attack_success(outcomes["retrain"], "before")}
    rates |= {name: attack_success(outcomes[name], "after") for name in PROTOCOLS}
    rows = (
        (
            f"Training spreads the influence of peer {source}'s data",
            "share of the influence",
            shares,
            max(values.max() for values in shares.values()),
        ),
        (
            "Unlearning removes its backdoor, which fine-tuning only weakens",
            "attack success rate",
            {f"{name}\nmean {100 * r.mean():.0f} %": r for name, r in rates.items()},
            1.0,
        ),
    )
    figure = Figure((8, 3.7), dpi=150, layout="constrained")
    places = node_positions(run.topology, source)
    parts = figure.subfigures(2, height_ratios=(1, 1.08))
    for part, (title, measure, panels, top) in zip(parts, rows, strict=True):
        part.suptitle(title, x=0.01, ha="left", size=11, weight="bold")
        scale = Normalize(1e-9, top)  # zero is below the scale, and white
        grid = part.subplots(1, len(panels))
        for axes, (name, values) in zip(grid, panels.items(), strict=True):
            draw_topology_with_influence(
                axes, run.topology, places, values, scale, source, inches=(1.2, 1.2)
            )
            axes.set_title(name, loc="center", weight="normal", pad=2)
        colours = ScalarMappable(Normalize(0, top), INFLUENCE)
        percent = PercentFormatter(1, decimals=0, symbol=" %")
        bar = part.colorbar(colours, ax=grid, label=measure, format=percent, pad=0.02)
        bar.outline.set_visible(False)
    return figure


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run", type=Path, help="the demo's folder")
    parser.add_argument("picture", type=Path, help="the PNG file to write")
    arguments = parser.parse_args()
    demo_figure(arguments.run).savefig(arguments.picture)
    with Image.open(arguments.picture) as image:  # a palette makes the file smaller
        paletted = image.convert("RGB").quantize(method=Image.Quantize.MAXCOVERAGE)
    paletted.save(arguments.picture, optimize=True)
