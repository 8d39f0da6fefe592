"""Storage of audits next to their outcomes in a run folder."""

from pathlib import Path

from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.evaluation.audits.result import AuditResult, AuditTest
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.folder.stale_runs import check_destination
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.contracts import Outcome
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes

_FILES: dict[AuditTest, str] = {
    "many-run": "audit.json",
    "one-run": "audit-one-run.json",
    "noise": "audit-noise.json",
}


def save_audit(outcome: Outcome, audit: AuditResult) -> Path:
    """Write an audit atomically, replacing an earlier one of the same test."""
    folder, place = _outcome_location(outcome)
    check_destination(outcome.run, folder.root)
    return folder.write_text(f"{place}/{_FILES[audit.test]}", audit.to_json())


def load_audits(run: TrainedRun) -> list[tuple[Outcome, AuditResult]]:
    """Return an (outcome, audit) pair for each stored audit of a run's current state.

    The list is empty for a run without a folder.
    """
    if run.folder is None or not RunFolder(run.folder).path("outcomes").is_dir():
        return []
    found = []
    for outcome in load_outcomes(run):
        folder, place = _outcome_location(outcome)
        for name in _FILES.values():
            if folder.path(f"{place}/{name}").is_file():
                text = folder.read_text(f"{place}/{name}")
                found.append((outcome, AuditResult.from_json(text)))
    return found


def _outcome_location(outcome: Outcome) -> tuple[RunFolder, str]:
    """Return the run folder of an outcome and the outcome's path within it."""
    path = outcome.ledger.path
    if path is None:
        raise MissingInputError(
            "outcome: must be stored in a run folder, got one in memory; use "
            "unlearn(..., folder=run.folder)"
        )
    return RunFolder(path.parents[2]), f"outcomes/{path.parent.name}"
