"""The log of a run folder: one JSON object per line, in chronological order.

It records only loggers below ``dfl_unlearn``, at the level that the program has set.
The log is informational: it has no checksums, truncated lines are skipped, and write
errors are ignored.
"""

import logging
import os
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.atomic_write import to_json
from dfl_unlearn._core.files.checksummed_lines import append_line
from dfl_unlearn.errors import StoreWriteError

LOG = "log.jsonl"
_LONGEST = 2000


class FolderLogHandler(logging.Handler):
    """Logging handler that appends each record to a file in a single write."""

    def __init__(self, place: Path) -> None:
        """Log to ``place``, which is created with the first record."""
        super().__init__()
        self._place = place
        self._process = os.getpid()
        self._clean = False

    def emit(self, record: logging.LogRecord) -> None:
        """Write one record; forked child processes write nothing."""
        if os.getpid() != self._process:
            return
        # Python prints warnings only while there is no handler, and this one is none
        # that the user has asked for.
        handlers = logging.getLogger("dfl_unlearn").handlers + logging.root.handlers
        console = logging.lastResort
        if console and handlers == [self] and record.levelno >= console.level:
            console.handle(record)
        message = validate.strip_control_chars(record.getMessage())
        line = to_json(
            LOG,
            {
                "time": datetime.fromtimestamp(record.created, UTC).isoformat(),
                "level": record.levelname,
                "logger": record.name,
                "message": message[:_LONGEST],
            },
        )
        with suppress(StoreWriteError, OSError, UnicodeError):
            start = b"" if self._clean else self._newline_if_unterminated()
            content = start + line.encode() + b"\n"
            append_line(self._place, content, durable=False, private=True)
            self._clean = True

    def detach(self) -> None:
        """Stop writing."""
        logging.getLogger("dfl_unlearn").removeHandler(self)
        self.close()

    def _newline_if_unterminated(self) -> bytes:
        """Return a newline if a crash left the last line unterminated."""
        if not self._place.exists() or not self._place.stat().st_size:
            return b""
        with self._place.open("rb") as file:
            file.seek(-1, os.SEEK_END)
            return b"" if file.read(1) == b"\n" else b"\n"


def attach_log_file(place: Path) -> FolderLogHandler:
    """Write the package's log to a file until ``detach`` is called."""
    handler = FolderLogHandler(place)
    logging.getLogger("dfl_unlearn").addHandler(handler)
    return handler
