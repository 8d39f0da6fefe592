"""Reading of text datasets from JSON Lines or a JSON array."""

import logging
import re
import unicodedata
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path
from typing import Any

from dfl_unlearn._core import validate
from dfl_unlearn._core.dataclass_parsing import parse_dataclass_strict
from dfl_unlearn._core.files.strict_json import from_json
from dfl_unlearn._core.files.text_file import read_text
from dfl_unlearn._core.wording import first_few
from dfl_unlearn.errors import InputFileError
from dfl_unlearn.language.text_records import ChatPair, Document, QAPair, Text
from dfl_unlearn.registry import required_field_names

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
            ``Document``. TOFU's ``perturbed_answer``, Alpaca's ``instruction``,
            ``input`` and ``output``, ``prompt`` and ``completion``, and ``messages`` of
            one turn, after a system message if any, are read too. Other
            keys are ignored with one warning.

    Returns:
        The texts, in the file's order.

    Raises:
        InputFileError: If the file has no text, or a line is not such an object.
    """
    where = validate.safe_path(path)
    content = read_text(
        Path(path), where, max_bytes=_MOST_BYTES, remedy="split the file"
    )
    found: list[Text] = []
    ignored: set[str] = set()
    for place, value in _iter_json_values(content, where):
        if not isinstance(value, dict):
            raise InputFileError(
                f"{place}: must be one JSON object, got {type(value).__name__}; write "
                f"{_FORM}"
            )
        value = _with_completion_as_messages(value)
        record = _with_our_keys(value, place)
        is_pair = "text" not in record or {"question", "answer"} & record.keys()
        kind: type[Text] = QAPair if is_pair else Document
        if (
            "messages" in value
            and "messages" not in record
            and len(value["messages"]) == 3
        ):
            kind = ChatPair
        # In an incomplete record, an unknown key may be a typo for the parser to name.
        if record.keys() >= set(required_field_names(kind)):
            unknown = record.keys() - {field.name for field in fields(kind)}
            ignored |= unknown
            record = {key: x for key, x in record.items() if key not in unknown}
        plain = {key: _normalize_strings(field, place) for key, field in record.items()}
        found.append(parse_dataclass_strict(kind, plain, place))
    if not found:
        raise InputFileError(
            f"{where}: must have a line with a text, got none; write {_FORM}"
        )
    if ignored:
        keys = first_few(sorted(ignored), quoted=True)
        logging.getLogger(__name__).warning("%s: ignored the keys %s", where, keys)
    return tuple(found)


def _with_completion_as_messages(given: dict[str, Any]) -> dict[str, Any]:
    """Join ``prompt`` and ``completion``, which are texts or lists of messages."""
    others = {"question", "answer", "text", "messages", "output"}
    if not {"prompt", "completion"} <= given.keys() or others & given.keys():
        return given
    record = dict(given)
    messages: list[Any] = []
    for key, role in (("prompt", "user"), ("completion", "assistant")):
        part = record.pop(key)
        text = part.strip() if isinstance(part, str) else part
        messages += (
            part if isinstance(part, list) else [{"role": role, "content": text}]
        )
    return record | {"messages": messages}


def _with_our_keys(given: dict[str, Any], place: str) -> dict[str, Any]:
    """Return a record of TOFU, of Alpaca or of a chat with the keys of ``QAPair``."""
    record = dict(given)
    if "perturbed_answer" in record and "perturbed_answers" not in record:
        wrong = record.pop("perturbed_answer")
        record["perturbed_answers"] = [wrong] if isinstance(wrong, str) else wrong
    if {"question", "answer"} & record.keys():
        return record
    if "messages" in record:
        match record.pop("messages"):
            case [
                {"role": "user", "content": question},
                {"role": "assistant", "content": answer},
            ]:
                return record | {"question": question, "answer": answer}
            case [
                {"role": "system", "content": system},
                {"role": "user", "content": question},
                {"role": "assistant", "content": answer},
            ]:
                return record | {
                    "system": system,
                    "question": question,
                    "answer": answer,
                }
        raise InputFileError(
            f"{place}: messages must be one of the user and one of the assistant, got "
            f"{validate.safe_repr(given['messages'])}; write one turn per line, after "
            "the system message if there is one"
        )
    if {"instruction", "output"} <= record.keys():
        question, context = record.pop("instruction"), record.pop("input", None)
        if isinstance(question, str) and context not in (None, ""):
            question = f"{question}\n\n{context}"
        record["question"] = question
        record["answer"] = record.pop("output")
    return record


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
