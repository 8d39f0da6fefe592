"""Reading of the ids of a forget request from text or from a file."""

import csv
import io
from pathlib import Path
from typing import Any

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.array_file import read_arrays
from dfl_unlearn._core.files.text_file import read_text
from dfl_unlearn._core.run_size_limits import LOAD_BYTES
from dfl_unlearn.errors import InvalidForgetSetError


def read_ids(file: str | Path) -> Any:
    """Return the ids in a ``.npy`` file of integers or strings, or in a text file."""
    path = Path(file).expanduser()
    if path.suffix.lower() == ".npy":
        return read_arrays(path, any_plain_type=True)["array"]
    where = validate.safe_path(path)
    remedy = "(save the ids as .npy)"
    text = read_text(path, where, max_bytes=LOAD_BYTES.most // 8, remedy=remedy)
    return parse_ids(text, where)


def parse_ids(text: str, where: str) -> list[str]:
    """Return the ids in one column or one row; an id with a comma is in quotes."""
    lines = io.StringIO(text, newline=None)
    try:
        rows = [
            [cell.strip() for cell in row if cell.strip()]
            for row in csv.reader(lines, skipinitialspace=True, strict=True)
        ]
    except csv.Error as error:
        raise InvalidForgetSetError(
            f"{where}: must be a list of ids, got {error}; write one id per line"
        ) from error
    rows = [row for row in rows if row]
    if len(rows) > 1 and len(widest := max(rows, key=len)) > 1:
        raise InvalidForgetSetError(
            f"{where}: must have one id per line, got {validate.safe_repr(widest)} in "
            "one; keep only the column of ids, and put an id with a comma into quotes"
        )
    return [cell for row in rows for cell in row]
