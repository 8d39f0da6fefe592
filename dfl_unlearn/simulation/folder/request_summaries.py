"""Storage of the cost of applied requests, and of the accuracy after them.

Both can depend on a forget set. They are read from a committed request's
``outcome.json``, or else from the manifest's ``info``, and erasure clears both places.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from typing import Any

from dfl_unlearn._core.files.corruption_errors import reraise_as_corruption
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.simulation.carried_out import RequestSummary
from dfl_unlearn.simulation.folder.config_and_request_json import config_from_dict
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.folder.stored_facts import stored_facts
from dfl_unlearn.simulation.run_facts import RunFacts
from dfl_unlearn.simulation.trained_run import TrainedRun


def with_summaries(run: TrainedRun) -> RunFacts:
    """Return the facts of a run that is saved with its applied requests."""
    known = {x.request_id: asdict(x.summary) for x in run.carried_out if x.summary}
    return run.facts.followed_by(RunFacts(request_summaries=known or None))


def read_summaries(
    manifest: Mapping[str, Any], folder: RunFolder
) -> dict[str, RequestSummary]:
    """Return the summaries that a folder has, by request id."""
    facts = stored_facts(manifest)
    found = {k: RequestSummary(**x) for k, x in (facts.request_summaries or {}).items()}
    # The rounds of ``continued`` requests cannot be told from further training.
    committed = manifest.get("committed", [])[facts.continued or 0 :]
    config = config_from_dict(manifest["training"]) if committed else None
    for entry in committed:
        assert config is not None
        rel = f"{entry['at']}/outcome.json"
        # The run does not need this file, so it opens with the cost unknown.
        with suppress(DflUnlearnError), reraise_as_corruption(rel):
            known = folder.read_json(rel)
            found[entry["request"]] = RequestSummary.of(
                config,
                cost=known["cost"],
                preparation=known.get("preparation"),
                recovery=known.get("recovery"),
            )
    return found
