"""Seed-independent description of the run and request behind a results table."""

from collections.abc import Mapping
from typing import Any

from dfl_unlearn._core.key_value_format import (
    format_settings_line,
    non_default_settings,
)
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.simulation.trained_run import TrainedRun

_NO_RESULT = (
    "seed",
    "record",
    "block_peers",
    "chunk_peers",
    "threads",
    "kernel",
    "device",
    "evaluate_every",
    "evaluate_rows",
    "privacy_budget",
)
"""Configuration settings in which replicates may differ."""


def describe_replicate_settings(run: TrainedRun, request: ResolvedRequest) -> str:
    """Return the settings that replicates share, as ``key=value`` words.

    Covers topology, data, model, training and request, as far as they have a name or a
    numeric value. Seeds are left out.
    """
    config = non_default_settings(run.config, always=("rounds",))
    model = run.model.recipe or {"use": f"own-{run.model.size}"}
    chosen = request.kind == "samples" and request.fraction is None
    label: object = request.class_id
    if request.class_id is not None and run.data.classes is not None:
        label = run.data.classes[request.class_id]
    settings = {
        "network": run.topology.name,
        "peers": run.topology.n,
        "data": run.data.name,
        **_unlisted_recipe_settings(run.data.recipe or {}, ("dataset", "peers")),
        "model": model["use"],
        **_unlisted_recipe_settings(model, ("use", "input_shape", "num_classes")),
        **{k: v for k, v in config.items() if k.partition(".")[0] not in _NO_RESULT},
        "forgot-before": run.data.dropped is not None or None,
        "forget": request.kind,
        "owner": run.topology.roster.key(request.requester)
        if len(request.peers) == 1
        else None,
        "class": label,
        "fraction": request.fraction,
        "rows": request.group_size if chosen else None,
        "normalization": request.normalization,
    }
    return format_settings_line(
        {k: v for k, v in settings.items() if v not in (None, "", {})}
    )


def _unlisted_recipe_settings(
    recipe: Mapping[str, Any], known: tuple[str, ...]
) -> dict[str, Any]:
    """Return a recipe's settings except the seed and the keys in ``known``."""
    return {k: v for k, v in recipe.items() if k not in (*known, "seed")}
