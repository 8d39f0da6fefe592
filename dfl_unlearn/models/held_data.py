"""The contract of a model that holds data: a graph's nodes, texts or pictures.

Its samples are only the indices of its *records*. The contract gives a run what a
table's samples give it: ids, a digest, and the data without a forget set.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.data.peer_data import REMOVED, PeerData
from dfl_unlearn.data.source_records import Index, Texts, by_position, find
from dfl_unlearn.models.flat import FlatModel

Layout = Mapping[str, NDArray[Any]]


class ModelWithData(FlatModel, ABC):
    """A model with N records, whose indices never change.

    Attributes:
        removed: The requests that ``without`` has applied, oldest first. Only graph
            requests change what the retained samples compute, and are listed.
        contents: What the records are, in messages.
        editing: How a user removes forgotten records from the files, as a clause.
        can_grow: Whether records may be appended, as for a peer that is to join.
    """

    removed: tuple[ResolvedRequest, ...] = ()
    contents: str
    editing: str
    can_grow = False

    @property
    @abstractmethod
    def record_ids(self) -> Texts | None:
        """The id of each record, or "" if it has none; None if no record has one."""

    @property
    @abstractmethod
    def present(self) -> NDArray[np.bool_]:
        """Mask of the records that have not been cleared, shape ``(N,)``."""

    @abstractmethod
    def all_records(self) -> TensorBatch:
        """Return every record as a sample."""

    @abstractmethod
    def record_checksums(self) -> Index:
        """Return a checksum of each record; see ``data.sample_checksums``."""

    @abstractmethod
    def contents_digest(self) -> str:
        """Return the SHA-256 of all that training and testing read from the records."""

    @abstractmethod
    def without_forgotten(self, data: PeerData) -> ModelWithData:
        """Return the model with the contents of the forgotten samples cleared."""

    @abstractmethod
    def restored(self, rows: Index, layout: Layout) -> ModelWithData:
        """Return the model whose record k is ``rows[k]``, or cleared if that is -1."""

    def layout(self) -> Layout:
        """Return what ``restored`` cannot learn from an edited source."""
        return {}

    def find_records(self, checksums: Index) -> Index:
        """Return the index of the record with each checksum, or -1."""
        return find(checksums, self.record_checksums())

    def with_removed(self, requests: Sequence[ResolvedRequest]) -> ModelWithData:
        """Return the model without what requests name, which may be gone already."""
        return self

    def identified(self, data: PeerData) -> PeerData:
        """Return the data with the ids by which requests name the records."""
        ids, records = self.record_ids, data.source_records
        if ids is None:
            return data
        train = by_position(ids[record_indices(data.store)], data.origin, records.rows)
        slots = np.flatnonzero(data.test_owners != REMOVED)
        test = by_position(ids[record_indices(data.test)], slots, len(data.test_owners))
        return replace(data, records=replace(records, ids=train, test_ids=test))


def record_indices(samples: TensorBatch) -> Index:
    """Return the record that each sample stands for."""
    return np.asarray(samples.inputs[:, 0].numpy(), dtype=np.int64)


def retained_model(model: FlatModel, data: PeerData) -> ModelWithData | None:
    """Return ``model.without_forgotten(data)``; None for a model that holds no data."""
    return model.without_forgotten(data) if isinstance(model, ModelWithData) else None


def with_cleared_tests_forgotten(data: PeerData, model: FlatModel) -> PeerData:
    """Mark the test samples of forgotten records, so that ``erase`` removes them."""
    if (retained := retained_model(model, data)) is None:
        return data
    slots = np.flatnonzero(data.test_owners != REMOVED)
    cleared = ~retained.present[record_indices(data.test)]
    return data.with_tests_forgotten(slots[cleared].tolist())
