"""Membership inference (U-LiRA) on unlearned samples, for each unlearning method.

    python experiments/attack_methods.py                  # digits, about 8 minutes
    python experiments/attack_methods.py --preset quick   # seconds
    python experiments/attack_methods.py 'settings=["random-10"]' 'methods=["salun"]'

The attacker knows the method. Each shadow model is trained on half of the target
samples and unlearns them with that method. Each is then attacked using the others, per
sample, to distinguish unlearned samples from non-members. Retraining has an expected
AUC of 0.5; its row and that of the original model give the range of the metric.

Hyperparameters are those of ``compare_methods.py``. Prints a table and writes it to
``runs/attack_methods/table.csv``. After Hayes et al. (2024), Inexact unlearning needs
more careful evaluations to avoid a false sense of privacy.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import method_recipes
import pandas as pd
from forget_sets import SETTINGS
from method_cases import TRAININGS, Case, prepare, tried
from method_recipes import Method
from settings import check_names, choose, folder_of

from dfl_unlearn.errors import DflUnlearnError, UnsupportedRequestError
from dfl_unlearn.evaluation.evaluate_outcome import EvaluationView
from dfl_unlearn.evaluation.lira import LiraResult, attack_method
from dfl_unlearn.unlearning.contracts import Outcome
from dfl_unlearn.unlearning.methods.original import Original
from dfl_unlearn.unlearning.single_model.interface import methods


@dataclass(frozen=True, kw_only=True)
class Settings:
    """Methods and forget sets to attack.

    Attributes:
        data: Dataset, a key of ``TRAININGS``.
        settings: Forget sets, keys of ``SETTINGS``.
        methods: Method names as in the tables; () selects all. Retraining always runs.
        seed: Seed of training and the forget set.
        shadows: Models per attack, an even number.
        pairs: Maximum number of unlearned samples to attack.
    """

    data: str = "digits"
    settings: tuple[str, ...] = ("random-10", "mislabel")
    methods: tuple[str, ...] = ()
    seed: int = 0
    shadows: int = 16
    pairs: int = 100

    def __post_init__(self) -> None:
        """Reject unknown names.

        Raises:
            InvalidArgumentError: Naming the setting and the nearest known name.
        """
        check_names(TRAININGS, data=self.data)
        check_names(SETTINGS, settings=self.settings)
        recipes = method_recipes.of(self.data, tuple(SETTINGS))
        every = (name for setting in self.settings for name in recipes.methods(setting))
        if self.methods:
            check_names(every, methods=self.methods)


FULL = Settings()
QUICK = Settings(settings=("random-10",), methods=("fine-tune",), shadows=6, pairs=10)


def main(arguments: list[str] | None = None) -> None:
    """Run the script."""
    settings = choose(QUICK, FULL, __doc__, arguments)
    rows = []
    for row in attacked(settings):
        rows.append(row)
        print(
            f"{row['setting']:10} {row['method']:24} "
            + "  ".join(
                f"{key} {value:.3f}"
                for key, value in row.items()
                if isinstance(value, float)
            ),
            flush=True,
        )
    path = folder_of(__file__) / "table.csv"
    table = pd.DataFrame(rows)
    table.to_csv(path, index=False, float_format="%.4g", lineterminator="\n")
    print(f"table: {path}")


def attacked(settings: Settings) -> Iterator[dict[str, str | float | int]]:
    """Yield the attack's results, controls first, and print skipped methods."""
    recipes = method_recipes.of(settings.data, tuple(SETTINGS))
    for setting in settings.settings:
        every = recipes.methods(setting, network=False)
        chosen: dict[str, Method] = {
            "original": Original(),
            "retrain": methods.build("retrain"),
        }
        chosen |= {
            name: method
            for name, method in every.items()
            if name not in chosen and name in (settings.methods or every)
        }
        case = Case(
            training=TRAININGS[settings.data],
            setting=setting,
            network=False,
            seed=settings.seed,
        )
        prepared = prepare(case, chosen)
        for name, method in chosen.items():
            found = tried(prepared, method)
            result = (
                found if isinstance(found, DflUnlearnError) else attack(found, settings)
            )
            if isinstance(result, DflUnlearnError):
                print(f"{setting:10} {name:24} skipped: {result}", flush=True)
                continue
            row: dict[str, str | float | int] = {"setting": setting, "method": name}
            row["AUC"] = float(result.auc[0])
            row["TPR@0.1%"] = float(result.tpr_at_01[0])
            row["TPR@1%"] = float(result.tpr_at_1[0])
            row["decisions"] = result.positives + result.negatives
            yield row


def attack(
    outcome: Outcome, settings: Settings
) -> LiraResult | UnsupportedRequestError:
    """Return the attack's result, or the error if the method is unsupported."""
    view = EvaluationView.of(outcome)
    try:
        return attack_method(view, shadows=settings.shadows, pairs=settings.pairs)
    except UnsupportedRequestError as error:
        return error  # shadow models unlearn samples, not classes


if __name__ == "__main__":
    main()
