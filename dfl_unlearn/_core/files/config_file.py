"""Safe reading of TOML and JSON configuration files, and writing of TOML.

Size, encoding, nesting depth, duplicate keys and huge integers are checked before or
during parsing, because the standard library's parsers either ignore these problems or
raise unhelpful errors. YAML is rejected: it reads ``no`` as False and ``1e-5`` as a
string.
"""

import json
import logging
import re
import tomllib
import typing
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.text_file import read_utf8
from dfl_unlearn.errors import ConfigError, UnsupportedFormatError

_LOG = logging.getLogger(__name__)

MAX_BYTES = 2**20
MAX_DEPTH = 32

_INT_DIGITS = 4300  # Python's own limit for reading a decimal integer
_MARK = 10**3000  # placeholder for the first longer integer; _MARK + 1 is next
# Strings and comments match as one token even if unclosed, so the scan is linear.
_TOML_TOKEN = re.compile(
    r'"""(?:\\.?|[^\\])*?(?:"""|\Z)|'
    r"'''.*?(?:'''|\Z)|"
    r'"(?:\\.?|[^"\\\n])*"?|'
    r"'[^'\n]*'?|#[^\n]*|[\[\]{}]",
    re.DOTALL,
)
_STRAIGHT = 'type straight quotes, as in "ring"'
# Characters that word processors, chat programs and web pages substitute or insert.
_TYPESET = {
    **{
        letter: (f"the curly quote {letter}", _STRAIGHT)
        for letter in "\u201c\u201d\u201e\u201f\u2018\u2019\u201a\u00ab\u00bb"
    },
    "\u00a0": ("a no-break space", "type a plain one"),
    "\u202f": ("a no-break space", "type a plain one"),
    "\u200b": ("a zero-width space", "type the line again"),
    "\u2013": ("a dash \u2013", "type a minus sign, -"),
    "\u2212": ("a typeset minus \u2212", "type a minus sign, -"),
    "```": ("the fence of a code block", "remove it"),
}
_AFTER_KEY = re.compile(r"[ \t\r\n]*:")
_JSON_TOKEN = re.compile(r'"(?:\\.?|[^"\\])*"?|[\[\]{}]', re.DOTALL)
_STAND_IN = re.compile(r"(?<![0-9])10{2990}([0-9]{10})(?![0-9])")
_LONG_NUMBER = re.compile(rf"[0-9][0-9_]{{{_INT_DIGITS - 1},}}")


def read_config_file(path: str | Path) -> dict[str, Any]:
    """Read a ``.toml`` or ``.json`` file of at most 1 MiB of UTF-8 into plain tables.

    Numbers may still be infinite or NaN; ``parse_dataclass_strict`` rejects those with
    their key path.

    Raises:
        UnsupportedFormatError: If the file is of another type.
        ConfigError: If the text is not valid, nested deeper than 32 levels, or has a
            duplicate key.
    """
    where = validate.strip_control_chars(str(path))
    kind = Path(path).suffix.lower()
    if kind not in (".toml", ".json"):
        why = "YAML changes values silently; " if kind in (".yaml", ".yml") else ""
        raise UnsupportedFormatError(
            f"{where}: must end in .toml or .json, got {validate.safe_repr(kind)}; "
            f"{why}use TOML or JSON"
        )
    raw = read_utf8(
        Path(path), where, max_bytes=MAX_BYTES, remedy="for a configuration"
    )
    # Normalise old Mac line endings, and Windows ones inside multi-line strings.
    text = raw.decode().replace("\r\n", "\n").replace("\r", "\n")
    if kind == ".json":
        return _parse_json(text, where)
    if not text.strip():
        _LOG.warning("%s: is empty, so every setting has its default", where)
    return _parse_toml(text, where)


def parse_override(text: str) -> tuple[tuple[str, ...], Any]:
    """Split ``a.b.0=value`` into its key path and its value.

    The value is in TOML syntax; a bare word is a string. Malformed text raises
    ``ConfigError``.
    """
    check_surrogates(text, validate.safe_repr(text))
    key, equals, value = text.partition("=")
    path = tuple(part.strip() for part in key.split("."))
    if not equals or not all(path):
        raise ConfigError(
            f"{validate.safe_repr(text)}: must look like key=value, e.g. "
            "training.rounds=50"
        )
    if len(path) > MAX_DEPTH:
        raise ConfigError(_too_deep_message(validate.strip_control_chars(key)[:200]))
    value = value.strip()
    try:
        tables = _parse_toml(f"value = {value}", key)
        if len(tables) > 1:
            raise ConfigError(f"{key}: more than one value")
        return path, tables["value"]
    except ConfigError:
        if re.fullmatch(r"[^\W\d][\w./-]*|[./][\w./-]*", value):
            return path, value
        remedy = "put text with blanks into quotes, as in 'key=\"some text\"'"
        if not value:
            remedy = "give a value after every = and between commas"
        elif value[0] in "[{":
            remedy = "put text in brackets into quotes, as in 'key={use=\"ring\"}'"
        raise ConfigError(
            f"{validate.strip_control_chars(key)[:200]}: must be a value in TOML "
            f"syntax, got {validate.safe_repr(value)}; {remedy}"
        ) from None


def _parse_toml(text: str, where: str) -> dict[str, Any]:
    _check_bracket_depth(_TOML_TOKEN, text, where)
    digits: list[str] = []

    def shorten(found: re.Match[str]) -> str:
        digits.append(found[0])
        return str(_MARK + len(digits) - 1)

    try:
        try:
            tables = tomllib.loads(text)
        except tomllib.TOMLDecodeError:
            raise
        except ValueError:
            # An integer exceeds Python's digit limit. Parse again with a placeholder,
            # so that the validation error that follows can name its key.
            tables = tomllib.loads(_LONG_NUMBER.sub(shorten, text))
    except RecursionError as error:
        raise ConfigError(_too_deep_message(where)) from error
    except ValueError as error:
        raise ConfigError(
            f"{where}: not valid TOML: {error}{_typography_hint(text)}"
        ) from error
    _check_nesting(tables, where)
    return typing.cast(dict[str, Any], _restore_long_integers(tables, digits))


def _typography_hint(text: str) -> str:
    """Return a hint about the first typographic character in the text, or ""."""
    bare = _TOML_TOKEN.sub(lambda found: re.sub(r"[^\n]", " ", found[0]), text)
    found = re.search("|".join(map(re.escape, _TYPESET)), bare)
    if found is None:
        return ""
    line = text.count("\n", 0, found.start()) + 1
    name, remedy = _TYPESET[found[0]]
    return f"; line {line} has {name}: {remedy}"


def _restore_long_integers(value: Any, digits: list[str]) -> Any:
    """Replace placeholders: by the digits in strings, else by an equally long int."""
    if not digits:
        return value
    if isinstance(value, dict):
        return {
            _restore_long_integers(k, digits): _restore_long_integers(v, digits)
            for k, v in value.items()
        }
    if isinstance(value, list):
        return [_restore_long_integers(item, digits) for item in value]
    if isinstance(value, str):
        return _STAND_IN.sub(lambda found: _original_digits(found, digits), value)
    if isinstance(value, int) and _MARK <= abs(value) < _MARK + len(digits):
        size = len(digits[abs(value) - _MARK].replace("_", ""))
        return (-1 if value < 0 else 1) * 10 ** (size - 1)
    return value


def _original_digits(found: re.Match[str], digits: list[str]) -> str:
    at = int(found[1])
    return digits[at] if at < len(digits) else found[0]


def _parse_json(text: str, where: str) -> dict[str, Any]:
    _check_bracket_depth(_JSON_TOKEN, text, where)

    def integer(digits: str) -> int:
        return int(digits) if len(digits) <= _INT_DIGITS else 10 ** (len(digits) - 1)

    try:
        tables = json.loads(text, parse_int=integer)
    except json.JSONDecodeError as error:
        raise ConfigError(
            f"{where}: not valid JSON: {error}{_typography_hint(text)}"
        ) from error
    if not isinstance(tables, dict):
        raise ConfigError(
            f"{where}: must hold one JSON object, got {validate.safe_repr(tables)}"
        )
    scopes: list[set[str]] = []
    for token in _JSON_TOKEN.finditer(text):
        if token[0] in "{[":
            scopes.append(set())
        elif token[0] in "]}":
            scopes.pop()
            continue
        elif "\\u" in token[0]:
            check_surrogates(json.loads(token[0]), where)
        if token[0][0] == '"' and _AFTER_KEY.match(text, token.end()):
            key = json.loads(token[0])
            if key in scopes[-1]:
                line = text.count("\n", 0, token.start()) + 1
                raise ConfigError(
                    f"{where}: duplicate key {validate.safe_repr(key)} (line {line})"
                )
            scopes[-1].add(key)
    return tables


def check_surrogates(text: str, where: str) -> None:
    """Reject lone surrogates, which cannot be written to a file."""
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise ConfigError(
            f"{where}: must be Unicode text, got half of a surrogate pair "
            f"{validate.safe_repr(text[error.start])}; write the character itself"
        ) from error


def _check_bracket_depth(token: re.Pattern[str], text: str, where: str) -> None:
    depth = 0
    for found in token.finditer(text):
        if found[0] in "[{":
            depth += 1
            if depth > MAX_DEPTH:
                raise ConfigError(_too_deep_message(where))
        elif found[0] in "]}":
            depth -= 1


def _check_nesting(tables: dict[str, Any], where: str) -> None:
    """Reject excessive nesting from dotted keys, without using recursion."""
    level: list[Any] = [tables]
    for _ in range(MAX_DEPTH + 1):
        level = [
            item
            for value in level
            for item in (value.values() if isinstance(value, dict) else value)
            if isinstance(item, dict | list)
        ]
        if not level:
            return
    raise ConfigError(_too_deep_message(where))


def _too_deep_message(where: str) -> str:
    return f"{where}: nested deeper than {MAX_DEPTH} levels"


def to_toml(tables: Mapping[str, Any]) -> str:
    """Serialise plain tables as TOML that ``read_config_file`` can read back.

    Keys are strings. Values are tables, lists, strings, numbers, booleans or None,
    which is written as ``"none"``. A table's scalars precede its sub-tables.
    """
    lines: list[str] = []
    _write_table(tables, (), lines)
    return "\n".join(lines).strip() + "\n"


def _write_table(
    table: Mapping[str, Any], path: tuple[str, ...], lines: list[str]
) -> None:
    nested = {}
    for key, value in table.items():
        if isinstance(value, Mapping) or (
            isinstance(value, list | tuple)
            and value
            and all(isinstance(item, Mapping) for item in value)
        ):
            nested[key] = value
        else:
            lines.append(f"{_format_key(key)} = {format_toml_value(value)}")
    for key, value in nested.items():
        name = ".".join(map(_format_key, (*path, key)))
        many = not isinstance(value, Mapping)
        for item in value if many else (value,):
            lines += ["", f"[[{name}]]" if many else f"[{name}]"]
            _write_table(item, (*path, key), lines)


def _format_key(key: str) -> str:
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else format_toml_value(key)


def format_toml_value(value: Any) -> str:
    """Format a value, which may be a table or a list, as one line of TOML."""
    if isinstance(value, Mapping):
        inner = ", ".join(
            f"{_format_key(k)} = {format_toml_value(v)}" for k, v in value.items()
        )
        return f"{{ {inner} }}" if inner else "{}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(format_toml_value, value))}]"
    if value is None:
        return '"none"'
    if isinstance(value, str):
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    if isinstance(value, bool):
        return str(value).lower()
    return repr(value)
