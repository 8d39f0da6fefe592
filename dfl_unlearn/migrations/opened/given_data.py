"""The data that a user passes again, as earlier releases would have read them.

A folder has only a fingerprint of such data, and often does not say how they were read.
Each reading is tried, and the fingerprint decides.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from dfl_unlearn.data.peer_data import PeerData, with_sorted_lists
from dfl_unlearn.data.reading_rules import READERS
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.migrations.data_options import STRATIFIED
from dfl_unlearn.migrations.manifests import UNSTATED_READING, UNSTATED_SPLIT

_TABLE_OPTIONS: tuple[dict[str, Any], ...] = (
    {"header": "widest"},  # up to 0.6.0
    {"_rules": ["unchecked-cells"]},  # 0.2.0
    {"_rules": ["guessed-types", "unchecked-cells"]},  # 0.1.0
)


def with_matching_reading[T](
    read: Callable[[PeerData], T],
    data: PeerData,
    model: object,
    manifest: Mapping[str, Any],
) -> T:
    """Return ``read(data)``, or else ``read`` of the first reading that it accepts."""
    try:
        return read(data)
    except DflUnlearnError:
        for other in _other_readings(data, model, manifest["info"]):
            with suppress(DflUnlearnError):
                return read(other)
        raise


def _other_readings(
    data: PeerData, model: Any, marks: Mapping[str, Any]
) -> Iterator[PeerData]:
    if UNSTATED_READING in marks:
        yield from _by_other_rules(data, model)
    if UNSTATED_SPLIT in marks and data in READERS:
        with suppress(DflUnlearnError):
            yield (stratified := READERS[data](STRATIFIED, {}))
            if UNSTATED_READING in marks:
                yield from _by_other_rules(stratified, model)


def _by_other_rules(data: PeerData, model: Any) -> Iterator[PeerData]:
    if getattr(model, "reads_texts", False):  # up to 0.3.0, each was a test sample
        yield replace(data, test=model.rows(range(len(model.texts))))
    lists: list[dict[str, Any]] = [{}]
    if data.source_records.listed:  # up to 0.2.0, they were sorted
        yield with_sorted_lists(data)
        lists.append({"_rules": ["sorted-lists"]})
    if data not in READERS:
        return
    for of_partition in lists:
        for of_table in _TABLE_OPTIONS:
            with suppress(DflUnlearnError):
                yield READERS[data](of_table, of_partition)
