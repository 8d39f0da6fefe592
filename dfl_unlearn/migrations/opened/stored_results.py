"""How a sweep shows the results that an earlier release computed."""

from dataclasses import replace
from pathlib import Path

from dfl_unlearn import __version__
from dfl_unlearn._core.notes import Note
from dfl_unlearn.migrations.release import parse_version, written_by
from dfl_unlearn.reporting.results.trial import Trial
from dfl_unlearn.simulation.folder.run_folder import RunFolder

EARLIER_VERSION = "earlier-version"
"""The kind of the note that names the version."""


def as_computed[T: Trial](trial: T, folder: Path) -> T:
    """Return a finished case's trial, with a note if an earlier version computed it."""
    if not (folder / "manifest.json").is_file():  # tables need only a case's results
        return trial
    version = written_by(RunFolder(folder).read_json("manifest.json"))
    if version >= parse_version(__version__):
        return trial
    if version <= (0, 9) and trial.attempt and trial.attempt.owners > 1:
        # Its hops count from the first owner, and not from the nearest.
        known = {key: x._replace(hops=()) for key, x in trial.measurements.items()}
        trial = replace(trial, measurements=known)
    name = ".".join(map(str, (*version, 0)))
    note = Note.advising(
        f"{EARLIER_VERSION}: {name}",
        f"Version {name} computed these results.",
        "CHANGELOG.md lists the wrong results that later versions have corrected; if "
        "one concerns you, run the sweep again in a new folder.",
    )
    return replace(trial, setting_notes=(*trial.setting_notes, note))
