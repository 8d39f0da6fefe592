"""Verification of the graph or the texts that a stored run's model holds.

The manifest has a digest of their retained contents. From the first commit on, the
layout also has a checksum of each retained record. As for a table's rows, these find
the records in a source from which forgotten ones were deleted.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from hashlib import sha256
from typing import Any

import numpy as np

from dfl_unlearn._core.array_types import Index
from dfl_unlearn._core.wording import first_few
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.sample_checksums import of_texts
from dfl_unlearn.data.source_row_positions import without_departed_tests
from dfl_unlearn.errors import (
    DataMismatchError,
    InvalidForgetSetError,
    StoreCorruptError,
)
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.held_data import Layout, ModelWithData, retained_model
from dfl_unlearn.simulation.folder.config_and_request_json import request_from_dict
from dfl_unlearn.simulation.folder.manifest_entries import (
    CONTENTS,
    ERASED,
    GRAPH,
    RETAINED,
)
from dfl_unlearn.simulation.trained_run import TrainedRun

PREFIX = "records/"
"""That of the arrays of ``layout_arrays`` in the layout's file."""

_NO_CHECKSUM = 0  # stored for a forgotten record, whose checksum would reveal it
_CLEARED = -1  # the row that makes ``ModelWithData.restored`` clear a record

Read = Callable[[PeerData, FlatModel], tuple[PeerData, FlatModel]]


def records_to_store(
    manifest: Mapping[str, Any], run: TrainedRun
) -> ModelWithData | None:
    """Return the run's model with only the retained records; None if it holds none.

    A folder that was erased without a digest does not know which texts it has
    forgotten. It gets none, since that could cover them.
    """
    erased_without_digest = ERASED in manifest and CONTENTS not in manifest["data"]
    if erased_without_digest and run.model.reads_texts:
        return None
    return retained_model(run.model, run.data)


def contents_entry(retained: ModelWithData | None) -> dict[str, Any]:
    """Return the part of the manifest's data entry that identifies the records."""
    if retained is None:
        return {}
    entry = {"records": len(retained.present), "digest": retained.contents_digest()}
    if (ids := retained.record_ids) is not None and any(ids[retained.present]):
        entry["ids"] = sha256(of_texts(ids[retained.present]).tobytes()).hexdigest()
    return {CONTENTS: entry}


def layout_arrays(retained: ModelWithData, data: PeerData) -> Layout:
    """Return the arrays that restore the records; a forgotten one has checksum 0."""
    arrays = dict(retained.layout())
    checksums = retained.record_checksums()
    arrays["checksums"] = np.where(retained.present, checksums, _NO_CHECKSUM)
    if data.node_owner is not None:
        arrays["owner"] = data.node_owner
    return {PREFIX + name: array for name, array in arrays.items()}


def read_with_records(
    manifest: Mapping[str, Any],
    layout: Layout,
    given: PeerData,
    model: object,
    read: Read,
) -> tuple[PeerData, FlatModel]:
    """Return a run's data and model, whether or not they have the forgotten records.

    ``layout`` is empty before the first commit, and ``read`` verifies the samples.
    """
    if not isinstance(model, ModelWithData):
        raise DataMismatchError(
            f"model: must hold the run's graph or texts, got {type(model).__name__}; "
            "pass the model with which the run was trained"
        )
    if not layout:  # nothing has been forgotten, so no record may have moved
        whole = _as_given(manifest, given, model, read)
        if whole is None:
            raise _mismatch(model, "others, or another order")
        return whole

    restored = _restored(manifest, layout, model)
    try:
        data, restored_model = read(given, restored)
    except DataMismatchError, StoreCorruptError:  # the indices or labels have moved
        pool = _pool(restored, given.name, manifest["data"][RETAINED]["num_classes"])
        data, restored_model = read(pool, restored)
    else:
        # Until the erasure, forgotten samples stay available for scores and replays.
        if ERASED not in manifest:
            whole = _as_given(manifest, given, model, read)
            if whole is not None:
                return _with_owners(*whole, layout)
    data = without_departed_tests(data).with_forgotten_replaced()
    return _with_owners(data, restored_model, layout)


def _as_given(
    manifest: Mapping[str, Any], data: PeerData, model: ModelWithData, read: Read
) -> tuple[PeerData, FlatModel] | None:
    """Return data and model if all retained records are in their places, else None."""
    count = manifest["data"][CONTENTS]["records"]
    remaining = _without_removed(manifest, model)
    if remaining is None or len(model.present) < count:
        return None
    data, checked = read(data, remaining)
    retained = remaining.without_forgotten(data)
    if model.can_grow:  # the digest does not cover records that were appended since
        retained = retained.restored(np.arange(count), {})
    if not _matches(manifest, retained):
        return None
    return data, checked


def _restored(
    manifest: Mapping[str, Any], layout: Layout, model: ModelWithData
) -> ModelWithData:
    """Return the model with the retained records in the run's order."""
    checksums = layout["checksums"]
    is_retained = checksums != _NO_CHECKSUM
    found_rows = model.find_records(checksums)

    # The forgotten records are still there or were overwritten, so no other has moved.
    former_rows = np.arange(len(checksums))
    remaining = _if_matching(manifest, layout, model, former_rows)
    if remaining is not None:
        if model.can_grow and len(model.present) > len(former_rows):
            # Keep the records that were appended, e.g. for a peer that is to join.
            appended = np.arange(len(former_rows), len(model.present))
            sources = np.where(is_retained, former_rows, _CLEARED)
            return model.restored(np.r_[sources, appended], layout)
        return remaining

    # They were deleted, so the others are wherever their checksums are found.
    remaining = _if_matching(manifest, layout, model, found_rows)
    if remaining is not None:
        return remaining
    if absent := np.flatnonzero(is_retained & (found_rows < 0)).tolist():
        raise _mismatch(model, f"others at the former indices {first_few(absent)}")
    raise _mismatch(model, "other edges, labels or features")


def _if_matching(
    manifest: Mapping[str, Any], layout: Layout, model: ModelWithData, rows: Index
) -> ModelWithData | None:
    """Return the model whose record k is ``rows[k]``, if it has the run's contents."""
    is_retained = layout["checksums"] != _NO_CHECKSUM
    needed = rows[is_retained]
    if needed.min() < 0 or needed.max() >= len(model.present):
        return None
    sources = np.where(is_retained, rows, _CLEARED)
    remaining = _without_removed(manifest, model.restored(sources, layout))
    if remaining is None or not _matches(manifest, remaining):
        return None
    return remaining


def _without_removed(
    manifest: Mapping[str, Any], model: ModelWithData
) -> ModelWithData | None:
    """Apply the run's graph requests; return None if they do not fit the model."""
    if GRAPH not in manifest:
        return model
    try:
        return model.with_removed([*map(request_from_dict, manifest[GRAPH]["removed"])])
    except InvalidForgetSetError:
        return None


def _matches(manifest: Mapping[str, Any], retained: ModelWithData) -> bool:
    """Return whether the contents are the run's, and the ids if both have some."""
    stored = manifest["data"][CONTENTS]
    now = contents_entry(retained)[CONTENTS]
    return all(stored[key] == now[key] for key in stored.keys() & now.keys())


def _pool(model: ModelWithData, name: str, num_classes: int) -> PeerData:
    """Return a source with every record, in which the run finds its samples."""
    samples = model.all_records()
    pool = PeerData(
        store=samples,
        offsets=np.array([0, len(samples)]),
        origin=np.arange(len(samples)),
        test=samples,
        num_classes=num_classes,
        name=name,
    )
    return model.identified(pool)


def _with_owners(
    data: PeerData, model: FlatModel, layout: Layout
) -> tuple[PeerData, FlatModel]:
    """Give the nodes of a graph their owners and names, in the run's order."""
    if "owner" in layout and isinstance(model, ModelWithData):
        data = model.identified(replace(data, node_owner=layout["owner"]))
    return data, model


def _mismatch(model: ModelWithData, got: str) -> DataMismatchError:
    return DataMismatchError(
        f"model: must hold the retained contents of the run's {model.contents}, got "
        f"{got}; pass those on which it was trained. After a commit, {model.editing}"
    )
