"""Search path for dataset files, and deterministic subsets of their samples."""

import os
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.rng import RngTree


def cache_folder() -> Path:
    """Return the user's cache folder for datasets."""
    # Path.home would fail for a user without a passwd entry.
    home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return Path(home) / "dfl_unlearn"


def search_folders(root: str | Path | None, below: str = "") -> list[Path]:
    """Return the folders to search for a dataset's files, in order.

    These are ``root`` and ``DFL_UNLEARN_DATA``, if set, and the user's cache. Each is
    followed by its subfolder ``below``.
    """
    validate.of_type((str, Path), root="" if root is None else root)
    roots = [Path(root).expanduser()] if root else []
    if os.environ.get("DFL_UNLEARN_DATA"):
        roots.append(Path(os.environ["DFL_UNLEARN_DATA"]).expanduser())
    roots.append(cache_folder())
    parts = ("", below) if below else ("",)
    return [folder / part for folder in roots for part in parts]


def random_subset_indices(
    total: int,
    count: int | None,
    *,
    argument: str,
    part: str,
    owner: NDArray[np.int64] | None = None,
) -> NDArray[np.int64]:
    """Return the ascending indices of a deterministic random subset of a table.

    The subset is random so that a table sorted by class yields every class. A smaller
    subset is contained in a larger one.

    ``count=None`` takes all rows. Each ``part`` (``train`` or ``test``) has its own
    random stream. With ``owner``, the peer of each row, every peer gets one row before
    any gets a second.
    """
    if count is None:
        return np.arange(total)
    named: dict[str, Any] = {argument: count}
    validate.integer(at_least=1, **named)
    if count > total:
        raise InvalidArgumentError(
            f"{argument}: must be <= {total}, the rows of the {part} table, got "
            f"{count}; leave it out to take all"
        )
    drawn = RngTree("rows").child(part).numpy("data-split").permutation(total)
    if owner is not None:
        first = np.sort(np.unique(owner[drawn], return_index=True)[1])
        drawn = np.concatenate([drawn[first], np.delete(drawn, first)])
    return np.sort(drawn[:count])
