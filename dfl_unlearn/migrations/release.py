"""The numbers and versions of releases."""

import re
from collections.abc import Mapping
from typing import Any

RELEASE = 12
"""Releases 1 and 2 are both called 0.1.0; from 3, which is 0.2.0, each adds 0.1."""
UNNUMBERED = 4
"""The algorithms of an attempt or a study that names none: those up to 0.3.0."""
FIRST_COMMON = 10
"""From this release on, a file's format is the number of the release that wrote it."""

Version = tuple[int, ...]
"""The major and minor number of a version of the package."""


def parse_version(text: str) -> Version:
    """Return the major and minor number of a version such as ``0.7.0``."""
    return tuple(map(int, re.findall(r"\d+", text)[:2]))


def written_by(manifest: Mapping[str, Any]) -> Version:
    """Return the version that last trained a run in its folder, or saved it."""
    return parse_version(str(manifest.get("versions", {}).get("dfl_unlearn", "0.1.0")))


def version_name(release: int) -> str:
    """Return the version of a release's algorithms, as a user knows it."""
    return "up to 0.3.0" if release == UNNUMBERED else f"0.{max(release - 1, 1)}.0"


def last_to_repeat(release: int) -> str:
    """Return the last version that repeats a release's attempts and studies."""
    return version_name(max(release, FIRST_COMMON - 1))
