"""Readers of published graph datasets: Planetoid pickles and Coauthor archives.

Planetoid's files are pickles, which can run code when loaded. Only the published files
are loaded, identified by their SHA-256, with an unpickler restricted to the six names
that occur in them.
"""

import io
import pickle
from collections import defaultdict
from dataclasses import dataclass
from hashlib import sha1, sha256
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csr_array, csr_matrix, vstack

from dfl_unlearn._core import validate
from dfl_unlearn.data.formats.search_path_and_subsets import search_folders
from dfl_unlearn.errors import InputFileError, MissingDataError, UnsafeFormatError
from dfl_unlearn.graph.data import sorted_edges

PARTS = ("x", "tx", "allx", "y", "ty", "ally", "graph", "test.index")

_PUBMED_FEATURES = "3b86bccf08111c37c632a9dd8ab63db25ea76361"  # git blob id

_KNOWN = {
    "ind.citeseer.allx": (
        "2ac30345d95c9ec933a817ee0bdd6a5f077f8c184a20e696910192d534414668"
    ),
    "ind.citeseer.ally": (
        "f704b2d986dde6c2669934de1f3ae5696a6cf9455c0f6b2646a2d135ea0a1c95"
    ),
    "ind.citeseer.graph": (
        "d79a4ef9d3e7169aee8946145f6b7306e35bc79bffad26346cfb94e10e9912a7"
    ),
    "ind.citeseer.test.index": (
        "2af990671580b6b2df5d158d1038f8292e30c9cd821b5453f399659b25b723d4"
    ),
    "ind.citeseer.tx": (
        "539a8906a2da97628d212f2fdd668c109a8b3f0d36574b59e5d3fd5b5303da21"
    ),
    "ind.citeseer.ty": (
        "55e5bd1ba1e733a04598753ad1a8d57957f4b8f89e74519f41f4f4938767e4ce"
    ),
    "ind.citeseer.x": (
        "d20de19150741e555de0ed037195630fc194114ebc7fd72ced62810148aa22f6"
    ),
    "ind.citeseer.y": (
        "8ba87e515d8e3ee3cf52f6d2c5b86aa73f11ecad825a808455209ec26cd54924"
    ),
    "ind.cora.allx": (
        "9419ba2f26f5c35243db64aba110e0f35a04851609e0dc5433450676ca6b8543"
    ),
    "ind.cora.ally": (
        "2b998f5cc7fedc86e7f97ca2498f47a1ffc1462c29e2d578b23bf3f62b6e7d71"
    ),
    "ind.cora.graph": (
        "58f13302f39dde8852dad6fe6d15b89b077b6d7f837626bce671ef80344b383d"
    ),
    "ind.cora.test.index": (
        "297ce89af2b51a6a194181c7dbe1796c6a1cf9cd9349a88383b1b1e227867875"
    ),
    "ind.cora.tx": ("b9afbaa4a400df991f6f02ef677e1e44da55ffc04801fd02f9e673987829226a"),
    "ind.cora.ty": ("41f5ac76596a1699cc33f53084a2419e92961c42bb75f36fc38e616d348532ad"),
    "ind.cora.x": ("23cfa55d91c6f624233f5eb7b6e3f141f1bd2b2ae39608a63cf5d084bb27baab"),
    "ind.cora.y": ("94465c14eb53e04ca262198dcbb2521ee8af60fb3f3d546cd6ca24a511b0e7d1"),
    "ind.pubmed.ally": (
        "0c37bbe3b5014ec365e9d393cf4791925e5ed94fb194305d74f064a8d7b50f0e"
    ),
    "ind.pubmed.graph": (
        "5b89f0036ca22909471f1e6558eb42fa06e0c730a577bde5b058b40638f81dc9"
    ),
    "ind.pubmed.test.index": (
        "b101d421688bbaecbd82e8a18f1e282378d6830f3a37666f28ebc47f844341b5"
    ),
    "ind.pubmed.tx": (
        "4eb5f5d0f30f26497eb0ac6ac9719d09c67e284f1ed0385c93f3ef27a671da3d"
    ),
    "ind.pubmed.ty": (
        "ee2e0d4819d9fbcc403689c3bf2e49face401b605932f093bc58ab6461130fdd"
    ),
    "ind.pubmed.x": (
        "fbe9cb5c47200d1b7769a26e579be3b7130b556831f9d850e77c4c74f2599b33"
    ),
    "ind.pubmed.y": (
        "e6c807633307a07ed659249006536a147c7999c797f11a2560752990181b41b3"
    ),
}


@dataclass(frozen=True, kw_only=True, eq=False)
class RawGraph:
    """The contents of a published dataset, in the form of ``GraphData``'s fields.

    ``x`` is None if not requested. ``public`` holds the published training, validation
    and test nodes, if any.
    """

    x: csr_array | None
    edges: NDArray[np.int64]
    y: NDArray[np.int64]
    public: tuple[NDArray[np.int64], ...] | None = None


class _RestrictedUnpickler(pickle.Unpickler):
    """An unpickler restricted to the names in the published files."""

    _NAMES: ClassVar[dict[tuple[str, str], Any]] = {
        ("scipy.sparse.csr", "csr_matrix"): csr_matrix,
        ("numpy.core.multiarray", "_reconstruct"): np.ndarray.__reduce__(np.empty(0))[
            0
        ],
        ("numpy", "ndarray"): np.ndarray,
        ("numpy", "dtype"): np.dtype,
        ("collections", "defaultdict"): defaultdict,
        ("__builtin__", "list"): list,
    }

    def find_class(self, module: str, name: str) -> Any:
        """Return an allowed class or function."""
        if (module, name) not in self._NAMES:
            raise UnsafeFormatError(
                f"file: must use known names only, got {module}.{name}; take the "
                "published file"
            )
        return self._NAMES[module, name]


def read_planetoid(
    name: str, folder: str, root: str | Path | None, *, features: bool = True
) -> RawGraph:
    """Return ``cora``, ``citeseer`` or ``pubmed`` with its public split.

    It is read from ``planetoid/<folder>``, searched under ``root`` first. Nodes that
    the files leave out have no edges, no features and class 0.
    """
    wanted = [part for part in PARTS if features or part not in ("x", "tx", "allx")]
    names = [f"ind.{name}.{part}" for part in wanted]
    place = _find_dataset_folder(name, Path("planetoid") / folder / "raw", names, root)
    parts = {part: _load_verified_file(place / f"ind.{name}.{part}") for part in wanted}
    places = parts["test.index"]
    ordered = np.sort(places)
    n = int(ordered[-1]) + 1
    y = np.zeros(n, dtype=np.int64)
    known = len(parts["ally"])
    y[:known] = parts["ally"].argmax(axis=1)
    y[places] = parts["ty"].argmax(axis=1)
    ends = [
        (node, other) for node, others in parts["graph"].items() for other in others
    ]
    x = None
    if features:
        rows = csr_array(vstack([parts["allx"], parts["tx"]]), dtype=np.float32)
        order = np.full(n, -1, dtype=np.int64)
        order[:known] = np.arange(known)
        order[places] = known + np.arange(len(places))
        blank = csr_array((1, rows.shape[1]), dtype=np.float32)
        x = csr_array(vstack([rows, blank]))[order]
    first = len(parts["y"])
    public = np.arange(first), np.arange(first, first + 500), ordered
    return RawGraph(x=x, edges=sorted_edges(np.array(ends)), y=y, public=public)


def read_coauthor(
    name: str, folder: str, file: str, root: str | Path | None
) -> RawGraph:
    """Return one of the Coauthor graphs, with keyword counts binarized.

    It is read from the archive ``coauthor/<folder>/<file>``, searched under ``root``
    first. ``name`` is used in error messages.

    Raises:
        InputFileError: If the archive is damaged.
    """
    place = _find_dataset_folder(name, Path("coauthor") / folder / "raw", [file], root)
    try:
        with np.load(place / file, allow_pickle=False) as raw:
            links, x = (
                csr_array(
                    (
                        raw[f"{part}_data"],
                        raw[f"{part}_indices"],
                        raw[f"{part}_indptr"],
                    ),
                    shape=tuple(raw[f"{part}_shape"]),
                )
                for part in ("adj", "attr")
            )
            y = raw["labels"].astype(np.int64)
    except (ValueError, KeyError, OSError) as error:
        raise InputFileError(
            f"{name}: {validate.strip_control_chars(str(place / file))} must be the "
            f"published archive, got {validate.strip_control_chars(str(error))}; "
            "download it again"
        ) from error
    x = csr_array((x > 0).astype(np.float32))
    return RawGraph(x=x, edges=sorted_edges(np.column_stack(links.nonzero())), y=y)


def _find_dataset_folder(
    name: str, below: Path, files: list[str], root: str | Path | None
) -> Path:
    """Return the first folder that has all files."""
    places = [base / below for base in search_folders(root, "graphs")]
    for place in places:
        if all((place / file).is_file() for file in files):
            return place
    most = max(places, key=lambda place: sum((place / f).is_file() for f in files))
    missing = [file for file in files if not (most / file).is_file()]
    remedy = "set DFL_UNLEARN_DATA to the folder above graphs, or pass root"
    if missing == ["ind.pubmed.allx"]:
        remedy = (
            f"it is the one whose git blob id is {_PUBMED_FEATURES}; without it "
            "features='structural' works"
        )
    raise MissingDataError(
        f"{name}: must have the files of {below}, got none of {', '.join(missing)} in "
        f"{', '.join(validate.strip_control_chars(str(place)) for place in places)}; "
        f"{remedy}"
    )


def _load_verified_file(path: Path) -> Any:
    """Load one Planetoid file after verifying its checksum."""
    content = path.read_bytes()
    known = _KNOWN.get(path.name) == sha256(content).hexdigest()
    if path.name == "ind.pubmed.allx":
        blob = sha1(b"blob %d\0" % len(content) + content, usedforsecurity=False)
        known = blob.hexdigest() == _PUBMED_FEATURES
    if not known:
        raise UnsafeFormatError(
            f"{validate.safe_path(path)}: must be the published file, "
            "got other bytes; files of this kind can run code, so download it again "
            "from its source"
        )
    if path.name.endswith(".index"):
        return np.array(content.split(), dtype=np.int64)
    return _RestrictedUnpickler(io.BytesIO(content), encoding="latin1").load()
