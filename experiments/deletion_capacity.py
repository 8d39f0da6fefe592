r"""Number of deletions that a privacy budget allows, and the resulting accuracy.

    python experiments/deletion_capacity.py                   # digits
    python experiments/deletion_capacity.py --preset quick    # seconds

The peer with the most samples deletes them one at a time. Each certified protocol
continues until the run's ledger or the protocol rejects a request:

- ``newton-fisher``: a Newton correction of the global model, starting from the last
  release. It reveals nothing further about earlier deletions, so each sample spends
  epsilon once and the budget allows any number of deletions;
- ``newton-fisher, kept state``: the requester continues from its stored noise-free
  model (``state_policy="secret_state"``). Every later release depends on the samples
  deleted earlier and spends their budget;
- ``fine-tune``: descent-to-delete (full batches, constant learning rate, form cta).
  Each deletion starts from the previous noisy release. If ``descent_rounds`` is too
  small for that noise, the second deletion raises ``ResidualExceedsCapError``.

All are calibrated to a fixed epsilon per release. The releases that depend on one
sample are Gaussian mechanisms of equal scale, so K of them compose to one with
:math:`\sqrt K` times the sensitivity, and a budget allows

.. math:: K = \lfloor (s(\varepsilon_{release}, \delta) / s(\varepsilon_{budget},
    \delta))^2 \rfloor

where s is the smallest noise scale for sensitivity 1 (``docs/derivations.md`` D1). The
table shows K next to the measured number. ``dp-gossip`` protects samples during
training; its number is the largest group whose epsilon is within the budget.
``retrain`` needs no budget.

``capacity_formula.py`` answers a different question: how many samples a single
Newton step with worst-case noise can unlearn at once before the loss rises by
``tolerance``. With the worst-case constants of digits, that is less than one sample
even at l2 = 0.3. The script prints this capacity and the l2 at which it reaches one.
The measured releases are instead calibrated to a public bound that is checked at each
release.

An l2 of 0.3 costs accuracy even before unlearning. It is this large because every bound
divides by it: at the usual 0.01, a round of descent-to-delete provably shrinks the
distance only by a fraction ``rate * l2``, and hundreds of rounds do not reach the
public bound.

Writes ``steps.csv`` (a row per deletion), ``table.csv`` and ``deletion_capacity.png``
to ``runs/deletion_capacity``.
"""

import math
from pathlib import Path

import pandas as pd
from capacity_formula import deletion_capacity
from deletion_sequences import KEPT, Settings, data_of, model_of, of_seed
from settings import choose, folder_of

from dfl_unlearn.accounting.gaussian import gaussian_noise_std

SIZES = (6, 5, 3.5, 3, 2)  # marker sizes in points
USUAL_L2 = 0.01  # as in the other scripts; its capacity is printed too

FULL = Settings()
QUICK = Settings(
    peers=8,
    rounds=60,
    releases=(0.5,),
    budgets=(1.0,),
    descent_rounds=400,
    dp_rounds=30,
    most=5,
    most_free=4,
    seeds=(0,),
)


def main(arguments: list[str] | None = None) -> None:
    """Run the script."""
    settings = choose(QUICK, FULL, __doc__, arguments)
    folder = folder_of(__file__)
    rows: list[dict[str, object]] = []
    for seed in settings.seeds:
        rows += of_seed(settings, seed)
        print(f"seed {seed} of {len(settings.seeds)} seeds done", flush=True)
    steps = pd.DataFrame(rows)
    table = summary(steps, settings.delta)
    for name, frame in (("steps", steps), ("table", table)):
        path = folder / f"{name}.csv"
        frame.to_csv(path, index=False, float_format="%.6g", lineterminator="\n")
    draw(steps, folder / "deletion_capacity.png")
    print(table.to_string(index=False, float_format=lambda x: f"{x:.4g}"))
    for l2 in dict.fromkeys((settings.l2, USUAL_L2)):
        at_once = one_step_capacity(settings, l2)
        print(
            f"deletion_capacity of one Newton step at l2 {l2:g}: {at_once:.3g} samples"
        )
    enough = l2 / at_once ** (2 / 3)  # capacity is proportional to l2 ** 1.5
    print(f"the capacity reaches one sample at l2 {enough:.3g}")
    print(f"tables and figure: {folder}")


def predicted(release: float, budget: float, delta: float) -> int:
    """Return how many releases at epsilon ``release`` fit into ``budget``."""
    one, all_of_them = (gaussian_noise_std(e, delta, 1.0) for e in (release, budget))
    return math.floor((one / all_of_them) ** 2 * (1 + 1e-9))


def one_step_capacity(settings: Settings, l2: float) -> float:
    """Return ``deletion_capacity`` for the peer with the most samples.

    Args:
        settings: Data and privacy parameters.
        l2: Strong convexity.

    Returns:
        Number of samples that one Newton step with a-priori noise unlearns within the
        tolerance, for the smallest epsilon and the first seed's partition.
    """
    data = data_of(settings, settings.seeds[0])
    model = model_of(settings, data, l2)
    found = model.constants(data.input_radius(bias=True)[0])
    return deletion_capacity(
        peers=settings.peers,
        samples=int(data.sizes.max()),
        gradient_bound=float(found["gradient_bound"].value),
        strong_convexity=l2,
        hessian_lipschitz=float(found["hessian_lipschitz"].value),
        parameters=model.size,
        tolerance=settings.tolerance,
        epsilon=min(settings.releases),
        delta=settings.delta,
    )


def summary(steps: pd.DataFrame, delta: float) -> pd.DataFrame:
    """Return a row per protocol, release and budget, over all seeds.

    Args:
        steps: Rows of ``of_seed``.
        delta: Delta at which epsilon is reported.

    Returns:
        Measured (minimum and maximum over seeds) and predicted number of deletions,
        epsilon spent, accuracy before the first and after the last deletion, cost per
        deletion (also as a fraction of retraining), and the reason for stopping.
    """
    keys = ["protocol", "release", "budget"]
    yard = steps.loc[steps.protocol == "retrain", "gradients"].mean()
    found = []
    for key, part in steps.groupby(keys, sort=False, dropna=False):
        last = part[part.stopped != ""]
        first = part[part.deletions == 0]
        found.append(
            {
                **dict(zip(keys, key, strict=True)),
                "predicted": (
                    predicted(key[1], key[2], delta) if key[0] == KEPT else math.nan
                ),
                "least": last.deletions.min(),
                "most": last.deletions.max(),
                "epsilon": last.epsilon.max(),
                "accuracy before": first["mean"].mean(),
                "accuracy after": last["mean"].mean(),
                "std after": last["mean"].std(ddof=0),
                "worst peer after": last["worst"].mean(),
                "gradients each": part.gradients.mean(),
                "of a retraining": part.gradients.mean() / yard,
                "seconds each": part.seconds.mean(),
                "stopped by": "; ".join(dict.fromkeys(last.stopped)),
            }
        )
    return pd.DataFrame(found)


def draw(steps: pd.DataFrame, path: Path) -> None:
    """Plot accuracy and epsilon against deletions, a column per release epsilon."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure
    from matplotlib.ticker import MaxNLocator

    from dfl_unlearn.reporting.plots._style import (
        CURVES,
        GREY,
        STYLE,
        WIDTH,
        percent_axis,
    )

    budget = steps.budget.max()
    longest = steps[(steps.budget == budget) & (steps.protocol != "retrain")]
    yard = steps.loc[steps.protocol == "retrain", "mean"].mean()
    releases = list(dict.fromkeys(longest.release))
    with rc_context(STYLE):
        figure = Figure(figsize=(WIDTH, 5.2), layout="constrained", dpi=150)
        panels = figure.subplots(2, len(releases), squeeze=False, sharey="row")
        for (above, below), release in zip(panels.T, releases, strict=True):
            above.axhline(yard, color=GREY, lw=1, ls="--", label="retrain")
            part = longest[longest.release == release]
            groups = part.groupby("protocol", sort=False)
            # Later curves are thinner, because curves of equal epsilon overlap.
            for colour, size, (name, rows) in zip(CURVES, SIZES, groups, strict=False):
                mean = rows.groupby("deletions")[["mean", "epsilon"]].mean()
                for axes, column in ((above, "mean"), (below, "epsilon")):
                    axes.plot(
                        mean.index,
                        mean[column],
                        color=colour,
                        marker="o",
                        ms=size,
                        lw=size / 2.5,
                        label=name,
                    )
            for cap in dict.fromkeys(steps.budget.dropna()):
                below.axhline(cap, color=GREY, lw=0.8, ls=":")
            above.set_title(f"ε = {release:g} per release")
            for axes in (above, below):
                axes.xaxis.set_major_locator(MaxNLocator(integer=True))
            below.set_xlabel("samples deleted, one at a time")
            percent_axis(above)
        panels[0][0].set_ylabel("mean test accuracy")
        panels[1][0].set_ylabel("ε spent (dotted: budgets)")
        handles, labels = panels[0][0].get_legend_handles_labels()
        figure.legend(handles, labels, loc="outside lower center", ncols=len(labels))
        figure.savefig(path)


if __name__ == "__main__":
    main()
