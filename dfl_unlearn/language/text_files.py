"""Reading of text datasets from JSON Lines or a JSON array."""

import re
import unicodedata
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from dfl_unlearn._core import validate
from dfl_unlearn._core.dataclass_parsing import parse_dataclass_strict
from dfl_unlearn._core.files.strict_json import from_json
from dfl_unlearn._core.files.text_file import read_utf8
from dfl_unlearn.errors import InputFileError
from dfl_unlearn.language.texts import Document, QAPair, Text

_MOST_BYTES = 2**28
_FORM = '{"question": ..., "answer": ...}'
# Only these end a JSON line; other separators, such as U+2028, may occur in a string.
_LINE_END = re.compile(r"\r\n|\n|\r")
_SPACES = str.maketrans("\u00a0\u202f", "  ")


def read_texts(path: str | Path) -> tuple[Text, ...]:
    """Read questions and documents.

    Strings are normalized to NFC and no-break spaces become spaces, because a model
    would otherwise see different words.

    Args:
        path: A file with a JSON object per line, or an array of them: ``question`` and
            ``answer``, and any other field of ``QAPair``; or ``text``, for a
            ``Document``.

    Returns:
        The texts, in the file's order.

    Raises:
        InputFileError: If the file has no text, or a line is not such an object.
    """
    where = validate.strip_control_chars(str(path))
    content = read_utf8(
        Path(path), where, max_bytes=_MOST_BYTES, remedy="split the file"
    ).decode()
    found: list[Text] = []
    for place, value in _iter_json_values(content, where):
        if not isinstance(value, dict):
            raise InputFileError(
                f"{place}: must be one JSON object, got {type(value).__name__}; write "
                f"{_FORM}"
            )
        plain = {key: _normalize_strings(field, place) for key, field in value.items()}
        kind: type[Text] = Document if "text" in plain else QAPair
        found.append(parse_dataclass_strict(kind, plain, place))
    if not found:
        raise InputFileError(
            f"{where}: must have a line with a text, got none; write {_FORM}"
        )
    return tuple(found)


def _iter_json_values(content: str, where: str) -> Iterator[tuple[str, Any]]:
    """Yield each JSON value with its location in the file."""
    if content.lstrip().startswith("["):
        try:
            values = from_json(content)
        except ValueError as error:
            raise InputFileError(
                f"{where}: must be a JSON array or one object a line, got {error}"
            ) from None
        yield from ((f"{where}: entry {k}", v) for k, v in enumerate(values, 1))
        return
    for number, line in enumerate(_LINE_END.split(content), 1):
        if not line.strip():
            continue
        try:
            value = from_json(line)
        except ValueError as error:
            raise InputFileError(
                f"{where}:{number}: must be one JSON object, got "
                f"{validate.safe_repr(line[:60])} ({error}); write {_FORM} in one line"
            ) from None
        yield f"{where}:{number}", value


def _normalize_strings(value: Any, place: str) -> Any:
    """Return a field with its strings normalized."""
    if isinstance(value, list):
        return [_normalize_strings(item, place) for item in value]
    if not isinstance(value, str):
        return value
    if "\x00" in value or "\x1b" in value:
        raise InputFileError(
            f"{place}: must be text, got a NUL or a terminal's escape code in "
            f"{validate.safe_repr(value[:60])}; remove it"
        )
    return unicodedata.normalize("NFC", value).translate(_SPACES)
