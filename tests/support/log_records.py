"""Reading of a run folder's log."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from dfl_unlearn._core.files.atomic_write import from_json

_FIELDS = {"time", "level", "logger", "message"}


def read_intact_log_records(place: Path) -> Iterator[dict[str, str]]:
    """Iterate over the intact records of a log file, if it exists.

    Each has the keys ``time``, ``level``, ``logger`` and ``message``.
    """
    if not place.exists():
        return
    for line in place.read_bytes().split(b"\n"):
        with suppress(ValueError):
            record = from_json(line.decode())
            if isinstance(record, dict) and record.keys() == _FIELDS:
                yield record
