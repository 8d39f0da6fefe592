"""Transfer of a case's files between the sweep's folder and a worker's scratch folder.

Both folders have the same layout. A file that is a hard link to one that the receiver
already has is sent as that file's name, so cases keep sharing their tensors on disk.
"""

import os
import shutil
from collections.abc import Iterable, Mapping
from pathlib import Path

from dfl_unlearn._core.files.atomic_write import create_new_file, writing
from dfl_unlearn._core.files.deferred_flush import flush_tree, quarantine_folder
from dfl_unlearn._core.files.filesystem import sync_folder
from dfl_unlearn.reporting.results.sweep_cases import CASES
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.training_cache.shared_training_index import INDEX

Files = Mapping[str, tuple[bytes, bool] | str]
"""Path in a sweep's folder -> (content, whether private), or the path it links to."""


def pack_case(root: Path, name: str, known: Iterable[str] = ()) -> Files:
    """Return a case's files and index entries; the receiver has those in ``known``."""
    links = {
        (root / path).stat().st_ino: path for path in known if (root / path).is_file()
    }
    found: dict[str, tuple[bytes, bool] | str] = {}
    own = sorted((root / CASES / name).rglob("*"))
    for file in [*own, *(root / INDEX).glob(f"*/{name}.json")]:
        if file.is_file():
            path, status = file.relative_to(root).as_posix(), file.stat()
            if status.st_nlink > 1 and status.st_ino in links:
                found[path] = links[status.st_ino]
            else:
                found[path] = file.read_bytes(), not status.st_mode & 0o044
                links[status.st_ino] = path
    return found


def unpack_case(root: Path, name: str, files: Files) -> None:
    """Write a case's files; its folder appears, or is replaced, only when complete."""
    sweep, own = RunFolder(root), f"{CASES}/{name}/"
    incoming = f"{CASES}/.{name}.incoming/"
    folder, draft = sweep.path(own[:-1]), sweep.path(incoming[:-1])

    def place_of(path: str) -> Path:
        return sweep.path(path.replace(own, incoming, 1))

    if not any(path.startswith(own) for path in files):
        return
    with writing(folder):
        shutil.rmtree(draft, ignore_errors=True)
        try:
            for path, content in files.items():
                place = place_of(path)
                place.parent.mkdir(parents=True, exist_ok=True)
                place.unlink(missing_ok=True)
                if isinstance(content, str):
                    _link_or_copy(place_of(content), place)
                else:
                    data, private = content
                    create_new_file(place, data, private=private, durable=False)
            flush_tree(draft)
            prior = quarantine_folder(folder)
            draft.rename(folder)
        finally:
            shutil.rmtree(draft, ignore_errors=True)
        sync_folder(folder.parent)
        if prior is not None:
            shutil.rmtree(prior)


def _link_or_copy(source: Path, target: Path) -> None:
    try:
        os.link(source, target)
    except OSError:  # a file system without hard links
        shutil.copy(source, target)
