"""Upgrade of the ``manifest.json`` of a run, and that of a checkpoint.

Releases 1 to 9 wrote the lowest format that no released version could misread, and
marked a corrected behaviour by a new entry. The step to format 10 therefore looks at
the entries, not at the number.
"""

from typing import Any

from dfl_unlearn.migrations.data_options import (
    STRATIFIED,
    TABLES,
    dataset_defaults,
    list_options,
    omits_split,
    table_options,
)
from dfl_unlearn.migrations.release import FIRST_COMMON
from dfl_unlearn.migrations.steps import Steps

UNSTATED_READING = "unstated_reading"
"""Marks, in ``info``, a run whose data may have been read by rules that it omits."""
UNSTATED_SPLIT = "unstated_split"
"""Marks, in ``info``, a run whose data may have been stratified by default."""
REVEALING_KEYS = "revealing_keys"
"""Marks, in ``info``, a run whose attempts' keys may cover a table's statistics."""

_MODULES_OF_0_2 = (
    "first-output",
    "mean-of-sample-losses",
    "training-mode-for-dropout-only",
    "adapters-as-plain-layers",
    "soft-labels-as-numbers",
    "unconfigured-adapters",
    "renumbered-labels",
)
MODULES_OF_0_3 = ("unconfigured-adapters", "renumbered-labels", "unused-statistics")


def upgraded_manifest(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a run's manifest in the present format."""
    manifest = _MANIFEST(stored)
    if manifest is not stored and (coming := stored.get("next")):
        # A commit was interrupted; its manifest has the format of the file.
        manifest["next"] = _MANIFEST(coming | {"format": stored["format"]})
    return manifest


def _manifest_to_10(stored: dict[str, Any]) -> dict[str, Any]:
    manifest: dict[str, Any] = {"formats": {}, "ahead": 0} | stored
    manifest |= {
        "noise": "seed",  # no run had a secret
        "training": _training(stored["training"]),
        "rules": sorted(_rules(stored)),
        "data": _data(stored),
        "carried_out": _applied_requests(stored),
    }
    recipe = stored["data"]["recipe"]
    if not recipe or recipe["dataset"] in TABLES or recipe["partition"] == "lists":
        manifest["info"] = stored["info"] | {UNSTATED_READING: True}
    manifest["info"] = _info(manifest["info"])
    if "commit" in stored:  # the plan of an interrupted one
        manifest["commit"] = {"add": {}, "remove": []} | stored["commit"]
    return manifest


def _manifest_to_11(stored: dict[str, Any]) -> dict[str, Any]:
    # Without this entry, the next erasure rewrites all files, and makes them private.
    manifest = {key: x for key, x in stored.items() if key != "erased_state"}
    statistics = stored["data"].get("statistics", {})
    if statistics.get("source") in ("test", "train"):
        manifest["info"] = stored["info"] | {REVEALING_KEYS: True}
        if UNSTATED_READING in stored["info"]:  # a table that 0.8.0 or earlier read
            manifest["data"] = stored["data"] | {"statistics": _centred(statistics)}
    manifest["data"] = _with_partial_tables(manifest["data"])
    if "committed" in stored:
        has_withdrawn = "withdrawn" in statistics
        manifest["committed"] = [
            _with_rescaling(entry, has_withdrawn) for entry in stored["committed"]
        ]
    return manifest


def _manifest_to_12(stored: dict[str, Any]) -> dict[str, Any]:
    data, recipe = stored["data"], stored["data"].get("recipe")
    if not recipe:
        if "statistics" not in data and UNSTATED_READING not in stored.get("info", ()):
            return stored  # no table
    elif not omits_split(recipe["dataset"], options := recipe["dataset_options"]):
        return stored
    elif "split" in options:
        data = data | {"recipe": recipe | {"dataset_options": options | STRATIFIED}}
    else:
        data = data | {"defaults": data.get("defaults", {}) | STRATIFIED}
    return stored | {"data": data, "info": stored["info"] | {UNSTATED_SPLIT: True}}


def _with_partial_tables(data: dict[str, Any]) -> dict[str, Any]:
    """Return a data entry whose table may lack rows or columns of its files."""
    recipe = data.get("recipe") or {}
    options = recipe.get("dataset_options", {})
    if "file" not in options or recipe["dataset"] not in TABLES:
        return data

    def with_rule(known: dict[str, Any]) -> dict[str, Any]:
        return known | {"_rules": [*known.get("_rules", ()), "partial-tables"]}

    if "_rules" in options:
        return data | {"recipe": recipe | {"dataset_options": with_rule(options)}}
    return data | {"defaults": with_rule(data.get("defaults", {}))}


def _centred(statistics: dict[str, Any]) -> dict[str, Any]:
    """Return a table's statistics, whose targets stay in their units if they are."""
    if statistics.get("scales_targets", True):
        return statistics | {"centres_targets": True}
    return statistics


def _with_rescaling(committed: dict[str, Any], has_withdrawn: bool) -> dict[str, Any]:
    """State whether a committed request has changed a table's means or deviations."""
    # Any protocol withdrew the test samples of a class, but only retraining rescaled.
    may_rescale = not has_withdrawn or "retrain" in committed["at"]
    if "statistics" in committed and may_rescale:
        return committed | {"statistics": "rescaled"}
    return committed


def _checkpoint_to_10(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a checkpoint's manifest, whose settings must equal those of its run."""
    return stored | {"training": _training(stored["training"])}


_MANIFEST = Steps(
    to={10: _manifest_to_10, 11: _manifest_to_11, 12: _manifest_to_12},
    earlier=range(1, FIRST_COMMON),
)
upgraded_checkpoint = Steps(to={10: _checkpoint_to_10}, earlier=(1,))


def _training(stored: dict[str, Any]) -> dict[str, Any]:
    """State the settings of training that were omitted."""
    return {"faults": {"models": []}, "clock": {}} | with_present_kernel(stored)


def with_present_kernel(table: dict[str, Any]) -> dict[str, Any]:
    """Return a table that names ``loop`` for the deleted kernel ``convolutional``."""
    is_deleted = table.get("kernel") == "convolutional"
    return table | {"kernel": "loop"} if is_deleted else table


def _info(stored: dict[str, Any]) -> dict[str, Any]:
    """Replace a deleted kernel; the new one rounds as another platform would."""
    recorded = stored.get("arithmetic", {})
    arithmetic = with_present_kernel(recorded)
    if arithmetic == recorded:
        return stored
    platforms = sorted({*stored.get("platforms", ()), "unknown"})
    return stored | {"arithmetic": arithmetic, "platforms": platforms}


def _rules(stored: dict[str, Any]) -> set[str]:
    """Return the rules that a run's model may follow.

    Some concern only certain modules or settings; see ``opened.model_rules``.
    """
    rules = set() if "corrected_aggregation" in stored else {"scaled-aggregation"}
    if stored["model"] is not None:  # a built-in model
        return rules
    if "prompt" in stored:  # a language model of 0.6.0 or later
        if "corrected_inputs" not in stored:
            rules.add("literal-inputs")
    elif "module_rules" not in stored:
        rules.add("manual-inputs")
    if "accumulates_gradients" in stored:  # a language model of 0.5.0 or later
        return rules
    if "module_rules" not in stored:
        return {*rules, *_MODULES_OF_0_2, "whole-batches"}
    return rules if "corrected_layers" in stored else {*rules, *MODULES_OF_0_3}


def _data(stored: dict[str, Any]) -> dict[str, Any]:
    """Return the data entry, with the defaults that its recipe relies on."""
    data: dict[str, Any] = {"places": {}} | stored["data"]
    if "statistics" in data:
        data["statistics"] = _statistics(data["statistics"])
    if (recipe := data["recipe"]) is None:
        return data
    name, options = recipe["dataset"], recipe["dataset_options"]
    defaults = dataset_defaults(name, _release_of_data(stored))
    if name in TABLES and "file" in options:  # and so hardly a user's own dataset
        defaults = table_options({k: defaults[k] for k in defaults.keys() - options})
        implied, options = defaults.get("_rules", []), table_options(options)
        defaults["_rules"] = implied = [*implied, "row-number-features"]
        if "_rules" in options:
            options["_rules"] = sorted({*implied, *options["_rules"]})
    if recipe["partition"] == "lists":  # whose indices were sorted up to 0.2.0
        recipe = list_options({"legacy": "records" not in data} | recipe)
    recipe = recipe | {"dataset_options": options}
    return data | {"recipe": recipe, "defaults": defaults}


def _statistics(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a table's statistics, with which neither targets nor scores are scaled.

    Targets that were only centred have the deviation 1, so their scores are right as
    they are, and retraining must go on to estimate their mean.
    """
    deviations = [deviation for _, deviation in stored["columns"].values()]
    may_be_centred = stored["source"] != "given" and 1.0 in deviations
    return stored if may_be_centred else stored | {"scales_targets": False}


def _release_of_data(stored: dict[str, Any]) -> int:
    """Return the release whose defaults a run's dataset options rely on."""
    data = stored["data"]
    if not stored.get("keyed"):
        return 1
    if data["recipe"]["dataset"] in TABLES and "statistics" not in data:
        return 2
    return 7 if "records" in data else 3  # a later recipe states what differs from 7


def _applied_requests(stored: dict[str, Any]) -> list[dict[str, Any]]:
    """Mark adaptive requests, as up to 0.7.0 only the committed ones were."""
    adaptive = [x["request_id"] for x in stored["forgotten"] if x.get("adaptive")]
    return [
        past | {"adaptive": True} if past["request"] in adaptive else past
        for past in stored.get("carried_out", ())
    ]
