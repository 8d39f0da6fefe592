"""Format version of a manifest: the lowest that no released version can misread.

Version 0.1.0 reads format 1 and ignores unknown entries. Format 2 has the same entries
but signals that some of them must not be ignored; see ``docs/run-folder.md``.
"""

from collections.abc import Mapping
from typing import Any

from dfl_unlearn.simulation.folder.run_folder import RunFolder

FORMAT = 2
NEXT = "next"


def write_manifest(folder: RunFolder, manifest: Mapping[str, Any]) -> None:
    """Write a run's manifest with the format version that its entries require."""
    folder.write_json("manifest.json", _with_format_version(manifest))


def _with_format_version(manifest: Mapping[str, Any]) -> dict[str, Any]:
    if manifest.get(NEXT):  # any reader of the folder would complete this commit
        coming = _with_format_version(manifest[NEXT])
        return {**manifest, NEXT: coming, "format": coming["format"]}
    later = (
        manifest.get("start")
        or {"backdoor", "features"} & set(manifest["data"]["recipe"] or ())
        or {"left", "server"} & set(manifest["topology"])
        or any(past.get("departure") == "leave" for past in manifest["forgotten"])
    )
    return {**manifest, "format": FORMAT if later else 1}
