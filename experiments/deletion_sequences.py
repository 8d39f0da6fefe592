r"""Number of deletions that a privacy budget allows, and the resulting accuracy.

    python experiments/deletion_sequences.py                   # digits
    python experiments/deletion_sequences.py --preset quick    # seconds

The peer with the most samples deletes them one at a time. Each certified protocol
continues until the run's ledger or the protocol refuses a request:

- ``newton-fisher`` starts from the last release. It reveals nothing further about
  earlier deletions, so each sample spends epsilon once, and the budget allows any
  number of deletions;
- ``newton-fisher, kept state`` continues from its stored noise-free model. Every later
  release depends on the samples deleted earlier, and spends their budget;
- ``fine-tune`` is descent-to-delete (full batches, constant learning rate, form cta).
  If ``descent_rounds`` is too small for the noise of the previous release, it refuses
  the second deletion.

The releases that depend on one sample are Gaussian mechanisms of equal scale, so K of
them compose to one with :math:`\sqrt K` times the sensitivity, and a budget allows

.. math:: K = \lfloor (s(\varepsilon_{release}, \delta) / s(\varepsilon_{budget},
    \delta))^2 \rfloor

where s is the smallest noise scale for sensitivity 1 (``docs/derivations.md`` D1). The
table shows K next to the measured number.

The script also prints the value of ``capacity_formula.py``: how many samples a single
Newton step with worst-case noise can unlearn at once before the loss rises by
``tolerance``. On digits, that is less than one sample. The measured releases are
instead calibrated to a public bound that is checked at each release.

An l2 of 0.3 costs accuracy even before unlearning. It is this large because every bound
divides by it: at the usual 0.01, hundreds of rounds of descent-to-delete do not reach
the public bound.

Writes ``steps.csv`` and ``table.csv`` to ``runs/deletion_sequences``.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import product

import pandas as pd
from capacity_formula import deletion_capacity
from settings import choose, folder_of

import dfl_unlearn as dfl
from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.models.zoo import models

KEPT = "newton-fisher, kept state"


@dataclass(frozen=True, kw_only=True)
class Settings:
    """Training setup and deletion sequence.

    Attributes:
        peers: Number of non-IID peers, on a random 4-regular graph.
        l2: Strong convexity of the objective.
        rounds: Training rounds.
        releases: Values of epsilon per release.
        budgets: Bounds on a data owner's total epsilon towards one observer.
        delta: Delta of both releases and budgets.
        cap: Public bound on the distance to the exact target.
        descent_rounds: Rounds of fine-tuning per deletion.
        tolerance: Increase in loss that ``deletion_capacity`` allows.
        most: Length of the stream with kept state.
        most_free: The same for protocols that spend no budget on earlier deletions.
        seeds: Seeds of the partition and of training.
    """

    peers: int = 16
    l2: float = 0.3
    rounds: int = 150
    releases: tuple[float, ...] = (0.25, 0.5)
    budgets: tuple[float, ...] = (1.0, 2.0)
    delta: float = 1e-5
    cap: float = 1e-3
    descent_rounds: int = 350
    tolerance: float = 0.1
    most: int = 60
    most_free: int = 12
    seeds: tuple[int, ...] = (0, 1, 2)


FULL = Settings()
QUICK = Settings(
    peers=8,
    rounds=30,
    releases=(0.5,),
    budgets=(1.0,),
    cap=5e-3,
    descent_rounds=400,
    most=5,
    most_free=4,
    seeds=(0,),
)


def trained(settings: Settings, seed: int, budget: float) -> dfl.TrainedRun:
    """Return a trained run whose ledger has a budget."""
    n = settings.peers
    data = dfl.PeerData.load(
        "digits", peers=n, partition="dirichlet", alpha=0.5, seed=seed
    )
    shape = tuple(data.store.inputs.shape[1:])
    model = models.build("logistic", input_shape=shape, num_classes=10, l2=settings.l2)
    config = dfl.SimulationConfig.plain(
        rounds=settings.rounds,
        seed=seed,
        evaluate_every=0,
        privacy_budget=dfl.PrivacyBudget(epsilon_max=budget, delta_max=settings.delta),
        local=dfl.LocalSteps(batch_size=64, learning_rate=0.3, lr_schedule="cosine"),
    )
    graph = dfl.load_topology("random-regular", n=n, degree=4, seed=seed)
    return dfl.simulate(graph, data, model, config)


def for_descent(run: dfl.TrainedRun) -> dfl.TrainedRun:
    """Return the same models, with the training that descent-to-delete requires."""
    config = dfl.SimulationConfig.plain(
        seed=run.config.seed,
        privacy_budget=run.config.privacy_budget,
        trainer=dfl.DSgd(form="cta"),
        local=dfl.LocalSteps(batch_size=None, learning_rate=0.05),
    )
    parts = run.topology, run.data, run.model
    return dfl.TrainedRun.from_states(*parts, run.state.params, config)


def of_seed(settings: Settings, seed: int) -> Iterator[pd.DataFrame]:
    """Yield the steps of each protocol, release and budget."""
    for budget, release in product(settings.budgets, settings.releases):
        run = trained(settings, seed, budget)
        peer = int(run.data.sizes.argmax())
        stream = [dfl.ForgetRequest.samples(peer, [k]) for k in range(settings.most)]
        short = stream[: settings.most_free]
        claim = {
            "epsilon": release,
            "delta": settings.delta,
            "residual_cap": settings.cap,
        }
        newton = dfl.NewtonFisher(**claim)
        descent = dfl.FineTune(rounds=settings.descent_rounds, **claim)
        cases = {
            "newton-fisher": (run, short, newton),
            KEPT: (run, stream, replace(newton, state_policy="secret_state")),
            "fine-tune": (for_descent(run), short, descent),
        }
        for name, (start, requests, protocol) in cases.items():
            result = dfl.compare(start, requests, {name: protocol}, reference=False)
            errors = [type(refusal.error).__name__ for refusal in result.refusals]
            yield result.to_frame(steps=True).assign(
                release=release, budget=budget, seed=seed, refusal="".join(errors)
            )


def predicted(release: float, budget: float, delta: float) -> int:
    """Return how many releases at epsilon ``release`` fit into ``budget``."""
    one, all_of_them = (gaussian_noise_std(e, delta, 1.0) for e in (release, budget))
    return math.floor((one / all_of_them) ** 2 * (1 + 1e-9))


def one_step_capacity(settings: Settings) -> float:
    """Return ``deletion_capacity`` for the largest peer, at the smallest epsilon."""
    run = trained(replace(settings, rounds=1), settings.seeds[0], 1.0)
    found = run.model.constants(run.data.input_radius(bias=True)[0])
    return deletion_capacity(
        peers=settings.peers,
        samples=int(run.data.sizes.max()),
        gradient_bound=float(found["gradient_bound"].value),
        strong_convexity=settings.l2,
        hessian_lipschitz=float(found["hessian_lipschitz"].value),
        parameters=run.model.size,
        tolerance=settings.tolerance,
        epsilon=min(settings.releases),
        delta=settings.delta,
    )


def summary(steps: pd.DataFrame, delta: float) -> pd.DataFrame:
    """Return the last step of each protocol, release and budget, over all seeds."""
    keys = ["protocol", "release", "budget"]
    last = steps.groupby([*keys, "seed"], sort=False).tail(1)
    last = last.assign(each=last["cost-gradient-evaluations"] / last["step"])
    table = last.groupby(keys, sort=False, as_index=False).agg(
        least=("step", "min"),
        most=("step", "max"),
        epsilon=("epsilon-spent", "max"),
        accuracy=("test-accuracy", "mean"),
        gradients_each=("each", "mean"),
        refusal=("refusal", lambda names: "; ".join(sorted(set(names) - {""}))),
    )
    limits = [
        predicted(row.release, row.budget, delta) if row.protocol == KEPT else math.nan
        for row in table.itertuples()
    ]
    table.insert(len(keys), "predicted", limits)
    return table


def main(arguments: list[str] | None = None) -> None:
    """Run the script."""
    settings = choose(QUICK, FULL, __doc__, arguments)
    folder = folder_of(__file__)
    parts = [part for seed in settings.seeds for part in of_seed(settings, seed)]
    steps = pd.concat(parts, ignore_index=True)
    table = summary(steps, settings.delta)
    for name, frame in (("steps", steps), ("table", table)):
        path = folder / f"{name}.csv"
        frame.to_csv(path, index=False, float_format="%.6g", lineterminator="\n")
    print(table.to_string(index=False, float_format=lambda x: f"{x:.4g}"))
    print(f"one Newton step with worst-case noise: {one_step_capacity(settings):.3g}")
    print(f"tables: {folder}")


if __name__ == "__main__":
    main()
