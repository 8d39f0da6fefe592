"""The facts of a run in its manifest; nothing else reads the entry ``info``."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from dfl_unlearn.simulation.folder.cross_platform_tolerance import stored_platforms
from dfl_unlearn.simulation.run_facts import RunFacts


def stored_facts(manifest: Mapping[str, Any]) -> RunFacts:
    """Return the facts in a run's manifest, whose platforms are always listed."""
    facts = RunFacts.from_json(manifest["info"])
    return replace(facts, platforms=tuple(stored_platforms(manifest["info"])))


def with_facts(manifest: Mapping[str, Any], facts: RunFacts) -> dict[str, Any]:
    """Return a manifest with other facts."""
    return {**manifest, "info": facts.to_json()}
