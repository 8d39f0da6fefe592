"""Format version of a manifest: the lowest that no released version can misread.

Readers ignore unknown entries. Formats from 2 on signal that some entries must not be
ignored; without them an entry keeps its older meaning. See ``contributing/formats.md``.
"""

import re
from collections.abc import Mapping
from typing import Any

from dfl_unlearn.engine.run_events import EVENTS
from dfl_unlearn.engine.scoring.curve_test_subset import CURVE
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.trained_run import IMPORTED

FORMAT = 8
NEXT = "next"
JOINS = "joins"
"""Key of the peers that joined; ``topology`` and ``data`` describe the others."""
RETAINED = "retained"
"""Key in a data entry whose fingerprint covers only the retain set."""
STATISTICS = "statistics"
"""Key in a data entry with the means and deviations of a table's columns."""
RECORDS = "records"
"""Key in a data entry whose table or partition ``lists`` is read as in version 0.3."""
INPUTS = "inputs"
"""Key in a data entry that describes a sample's inputs, if there are several."""
COUNTED = "labels_counted"
"""Key in a ``RETAINED`` entry whose layout has source positions and checksums."""
RULES = "module_rules"
"""Key of a run on a user's module: whether version 0.2.0 would train it differently."""
AGGREGATION = "corrected_aggregation"
"""Key of a run that ``legacy_aggregation`` would affect, and that does not use it."""
COLUMN = "column_targets"
"""Key of a run whose loss or metric receives its targets as a column."""
ACCUMULATES = "accumulates_gradients"
"""Marks a language model whose large batches are split, which affects rounding."""
LAYERS = "corrected_layers"
"""Key of a run whose adapters or instance normalization 0.3.0 would treat otherwise."""
INPUTS_CORRECTED = "corrected_inputs"
"""Key of a language run to which 0.6.0 would give other prompts or weights."""
NO_CLASS_SCORES = "no_class_scores"
"""Marks a run on class labels whose history holds the model's loss or metric."""
GRAPH = "graph"
"""Key of what was removed from a GNN's graph, and of the remaining graph's hash."""
CONTENTS = "contents"
"""Key in a data entry with the digest of the graph or texts that the model holds."""
PROMPT = "prompt"
"""Key of the digest of the tokens that a language model puts around a question."""
ERASED, ERASING = "erased", "erasing"
"""Keys of the number of erased requests, and of the personal state's former digest."""
ERASED_STATE = "erased_state"
"""Key of the digest of the models at the last erasure that followed a commit."""


Version = tuple[int, ...]
"""The major and minor number of a version of the package."""


def parse_version(text: str) -> Version:
    """Return the major and minor number of a version such as ``0.7.0``."""
    return tuple(map(int, re.findall(r"\d+", text)[:2]))


def written_by(manifest: Mapping[str, Any]) -> Version:
    """Return the version that last trained a run in its folder, or saved it."""
    return parse_version(str(manifest.get("versions", {}).get("dfl_unlearn", "0.1.0")))


def write_manifest(folder: RunFolder, manifest: Mapping[str, Any]) -> None:
    """Write a run's manifest with the format version that its entries require."""
    folder.write_json("manifest.json", _with_format_version(manifest))


def _with_format_version(manifest: Mapping[str, Any]) -> dict[str, Any]:
    if manifest.get(NEXT):  # any reader of the folder would complete this commit
        coming = _with_format_version(manifest[NEXT])
        return {**manifest, NEXT: coming, "format": coming["format"]}
    requests = manifest.get("carried_out", ())
    is_corrected = INPUTS_CORRECTED in manifest or NO_CLASS_SCORES in manifest
    if is_corrected or any("lasting" in past for past in requests):
        return {**manifest, "format": 8}
    if manifest["info"].get("arithmetic", {}).get("kernel") == "subgraph":
        return {**manifest, "format": 8}
    if _dataset_options(manifest).get("header") == "checked":
        return {**manifest, "format": 8}
    if PROMPT in manifest or any("departed" in past for past in requests):
        return {**manifest, "format": 7}
    if CONTENTS in manifest["data"]:
        return {**manifest, "format": 6}
    if GRAPH in manifest or LAYERS in manifest:
        return {**manifest, "format": 5}
    if _has_later_table(manifest):
        return {**manifest, "format": 5}
    restarts = "reset_optimizer" in manifest["training"]["local"]
    if restarts or AGGREGATION in manifest or COLUMN in manifest:
        return {**manifest, "format": 5}
    arithmetic = set(manifest["info"].get("arithmetic", ()))
    data = set(manifest["data"])
    if RECORDS in data or COUNTED in manifest["data"].get(RETAINED, ()):
        return {**manifest, "format": 4}
    if INPUTS in data or EVENTS in manifest["info"] or manifest.get(RULES):
        return {**manifest, "format": 4}
    if manifest.get(JOINS) or manifest["info"].get(IMPORTED):
        return {**manifest, "format": 3}
    if {CURVE, "precision"} & arithmetic or {"transform", RETAINED, STATISTICS} & data:
        return {**manifest, "format": 3}
    features = (manifest["data"]["recipe"] or {}).get("features", ())
    settings = {*manifest["training"]["local"], *features}
    if {"crop_padding", "flip", "own_processing"} & settings:
        return {**manifest, "format": 3}
    later = (
        manifest.get("start")
        or {"backdoor", "features"} & set(manifest["data"]["recipe"] or ())
        or {"left", "server"} & set(manifest["topology"])
        or any(past.get("departure") == "leave" for past in manifest["forgotten"])
    )
    return {**manifest, "format": 2 if later else 1}


def _dataset_options(manifest: Mapping[str, Any]) -> dict[str, Any]:
    return dict((manifest["data"]["recipe"] or {}).get("dataset_options", {}))


def _has_later_table(manifest: Mapping[str, Any]) -> bool:
    """Return whether a table has options or requests that version 0.3.0 lacks."""
    data = manifest["data"]
    if STATISTICS not in data:
        return False
    options = _dataset_options(manifest)
    changed = any(STATISTICS in past for past in manifest.get("committed", ()))
    declared = options.get("split") == "by_id" or options.get("categories")
    return bool(changed or declared or "withdrawn" in data[STATISTICS])
