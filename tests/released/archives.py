"""The archives that ``record.py`` wrote with each release's own code."""

import tarfile
from functools import cache
from pathlib import Path

HERE = Path(__file__).parent
RELEASES = (1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11)


@cache
def files_of(release):
    """Return the files of a release's archive, or of the archive with this name."""
    name = release if isinstance(release, str) else f"release{release}"
    with tarfile.open(HERE / f"{name}.tar.xz") as archive:
        members = (member for member in archive if not member.isdir())
        return {Path(x.name): archive.extractfile(x).read() for x in members}


def unpack(release, below=""):
    """Write an archive, or one of its folders, into the working folder."""
    for path, content in files_of(release).items():
        if path.is_relative_to(below):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)


def case_of(protocol):
    """Return the folder of an unpacked case that has a trial of a protocol."""
    return min(Path().glob(f"sweeps/*/cases/*/outcomes/r0.{protocol}")).parents[1]


def contents(folder):
    return {x: x.read_bytes() for x in Path(folder).rglob("*") if x.is_file()}
