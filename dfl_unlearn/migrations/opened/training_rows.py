"""Training's results in the finished cases of versions that stored no rows for them."""

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyBudget, PrivacyLedger
from dfl_unlearn.engine.sample_privacy import sample_epsilon
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.evaluation.training_scores import (
    EPSILON,
    evaluate_training,
    training_rows,
)
from dfl_unlearn.simulation.folder.commit_request import LEDGER
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.folder.run_io import read_run


def rows_of_stored_training(folder: RunFolder) -> Sequence[Mapping[str, Any]]:
    """Return the rows of ``evaluate_training``; none if the case has a request."""
    config = folder.read_json("config.json")
    if config.get("forget") or not folder.is_done:
        return ()
    try:
        return evaluate_training(read_run(folder)).rows
    except DflUnlearnError:  # its data or its model are not at hand
        return () if config.get("events") else _rows_of_last_round(folder, config)


def _rows_of_last_round(
    folder: RunFolder, config: Mapping[str, Any]
) -> Sequence[Mapping[str, Any]]:
    """Return the score, time and ε that training recorded; bytes need the model."""
    manifest = folder.read_json("manifest.json")
    *_, last = (record for record in folder.records() if record["type"] == "round")
    budget = PrivacyBudget(**manifest["training"]["privacy_budget"])
    values = {
        "cost-simulated-seconds": last.get("simulated_seconds"),
        EPSILON: sample_epsilon(PrivacyLedger.load(folder.path(LEDGER), budget), ()),
    }
    if None not in last["accuracy"]:
        score = fmean(last["accuracy"])  # whatever it is, higher is better
        if config["model"]["use"] == "object":  # it may have had a score of its own
            values["test-metric"] = score
        elif manifest["data"]["about"]["classes"]:
            values["test-accuracy"] = score
        else:
            values["test-mse"] = -score
    return training_rows(values, case="", round=last["round"], seed=config["seed"])
