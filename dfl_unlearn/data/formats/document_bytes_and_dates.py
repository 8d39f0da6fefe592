"""Storage of documents as padded byte arrays, and parsing of sample dates."""

from collections.abc import Iterable
from datetime import date, datetime

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.run_size_limits import LOAD_BYTES, check_limit
from dfl_unlearn.errors import DataError

PADDING = b"\xff"  # never occurs in UTF-8
MOST_BYTES = 8192  # per document; sentence encoders truncate much earlier


def texts_to_padded_bytes(texts: Iterable[object]) -> Tensor:
    """Encode documents as UTF-8, padded to the longest: uint8 ``(R, bytes)``."""
    coded = [str(text).encode(errors="replace")[:MOST_BYTES] for text in texts]
    width = max([1, *map(len, coded)])
    check_limit(LOAD_BYTES, len(coded) * width, "texts")
    joined = bytearray().join(each.ljust(width, PADDING) for each in coded)
    return torch.from_numpy(np.frombuffer(joined, np.uint8).reshape(-1, width))


def padded_bytes_to_texts(rows: Tensor) -> list[str]:
    """Decode ``texts_to_padded_bytes`` output, dropping a cut last character."""
    return [x.tobytes().rstrip(PADDING).decode(errors="ignore") for x in rows.numpy()]


def earliest_date(dates: Iterable[object], argument: str) -> date:
    """Return the earliest of some dates, datetimes or ISO 8601 strings."""
    days = []
    for row, each in enumerate(dates):
        try:
            if str(each).isdigit() and len(str(each)) != len("YYYYMMDD"):
                raise ValueError  # a Unix timestamp can parse as a date
            days.append(datetime.fromisoformat(str(each)).date())
        except ValueError:
            raise DataError(
                f"{argument}: must be dates such as 2025-03-31, got "
                f"{validate.safe_repr(each)} in row {row}; use the format YYYY-MM-DD"
            ) from None
    return min(days)
