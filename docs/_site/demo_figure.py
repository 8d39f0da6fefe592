"""Draw the pictures of the demo from the run that ``dfl-unlearn demo`` stored.

Usage: ``python docs/_site/demo_figure.py runs/demo docs``
"""

import argparse
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure
from PIL import Image

from dfl_unlearn import plot


def demo_figures(folder: Path) -> tuple[Figure, Figure, Figure]:
    """Return the influence by round; the backdoor and the influence by protocol."""
    spread = plot(
        folder,
        "topology",
        rounds=[1, 2, 3, 4, 1000],
        size=(9, 2.5),
        title="Training spreads the influence of peer 3's data",
    )
    protocols = ["newton-fisher", "rr-du", "fine-tune", "retrain"]
    removal = plot(
        folder,
        "unlearning",
        protocols=protocols,
        size=(9, 2.4),
        title="Unlearning removes its backdoor, and fine-tuning removes most of it",
    )
    remaining = plot(
        folder,
        "unlearning",
        metric="remaining-influence",
        protocols=protocols,
        size=(9, 2.4),
        title="How much the models still depend on peer 3's data",
    )
    return spread, removal, remaining


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run", type=Path, help="the demo's folder")
    parser.add_argument("folder", type=Path, help="gets demo.png and backdoor.png")
    arguments = parser.parse_args()
    rows = []
    for figure in demo_figures(arguments.run):
        figure.canvas.draw()
        rows.append(np.array(figure.canvas.buffer_rgba())[..., :3])
    for name, pixels in {"demo.png": np.vstack(rows), "backdoor.png": rows[1]}.items():
        picture = Image.fromarray(pixels)
        paletted = picture.quantize(method=Image.Quantize.MAXCOVERAGE)  # a smaller file
        paletted.save(arguments.folder / name, optimize=True)
