"""Texts as rows of bytes, until an encoder makes features of them; dates of rows."""

from collections.abc import Iterable
from datetime import date, datetime

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn._base import validate
from dfl_unlearn._base.limits import LOAD_BYTES, check_cap
from dfl_unlearn.errors import DataError

PADDING = b"\xff"  # occurs in no UTF-8
MOST_BYTES = 8192  # of one text; sentence encoders stop reading long before


def packed(texts: Iterable[object]) -> Tensor:
    """Return texts as UTF-8, padded to the longest: uint8 ``(R, bytes)``."""
    coded = [str(text).encode(errors="replace")[:MOST_BYTES] for text in texts]
    width = max([1, *map(len, coded)])
    check_cap(LOAD_BYTES, len(coded) * width, "texts")
    joined = bytearray().join(each.ljust(width, PADDING) for each in coded)
    return torch.from_numpy(np.frombuffer(joined, np.uint8).reshape(-1, width))


def unpacked(rows: Tensor) -> list[str]:
    """Return the texts of ``packed``, without a letter that was cut in two."""
    return [x.tobytes().rstrip(PADDING).decode(errors="ignore") for x in rows.numpy()]


def oldest_of(dates: Iterable[object], argument: str) -> date:
    """Return the first day among dates, times, and texts in the form of ISO 8601."""
    days = []
    for row, each in enumerate(dates):
        try:
            if str(each).isdigit() and len(str(each)) != len("YYYYMMDD"):
                raise ValueError  # a count of seconds can look like a date
            days.append(datetime.fromisoformat(str(each)).date())
        except ValueError:
            raise DataError(
                f"{argument}: must be dates such as 2025-03-31, got "
                f"{validate.show(each)} in row {row}; write year, month and day so"
            ) from None
    return min(days)
