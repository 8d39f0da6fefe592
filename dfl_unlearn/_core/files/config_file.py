"""Reading of TOML and JSON configuration files, and writing of TOML.

YAML is rejected, because it reads ``no`` as False and ``1e-5`` as a string.
"""

import logging
import re
import tomllib
import unicodedata
from collections.abc import Mapping
from itertools import accumulate
from pathlib import Path
from typing import Any

import tomli_w

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.strict_json import from_json
from dfl_unlearn._core.files.text_file import read_text
from dfl_unlearn.errors import ConfigError, UnsupportedFormatError

_LOG = logging.getLogger(__name__)

MAX_BYTES = 2**20
MAX_DEPTH = 32

# A string or a comment matches even if it is not closed, so that the scan is linear.
_STRING_OR_COMMENT = re.compile(
    r'"""(?:\\.?|[^\\])*?(?:"""|\Z)|'
    r"'''.*?(?:'''|\Z)|"
    r'"(?:\\.?|[^"\\\n])*"?|'
    r"'[^'\n]*'?|#[^\n]*",
    re.DOTALL,
)


def read_config_file(path: str | Path) -> dict[str, Any]:
    """Read a ``.toml`` or ``.json`` file of at most 1 MiB into plain tables."""
    where, kind = validate.safe_path(path), Path(path).suffix.lower()
    if kind not in (".toml", ".json"):
        why = "YAML changes values silently; " if kind in (".yaml", ".yml") else ""
        raise UnsupportedFormatError(
            f"{where}: must end in .toml or .json, got {validate.safe_repr(kind)}; "
            f"{why}use TOML or JSON"
        )
    remedy = "for a configuration"
    text = read_text(Path(path), where, max_bytes=MAX_BYTES, remedy=remedy)
    if kind == ".toml" and not text.strip():
        _LOG.warning("%s: is empty, so every setting has its default", where)
    return _parse(text, kind[1:].upper(), where)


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
    _check_depth(len(path), validate.strip_control_chars(key)[:200])
    value = value.strip()
    try:
        tables = _parse(f"value = {value}", "TOML", key)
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


def _parse(text: str, kind: str, where: str) -> dict[str, Any]:
    syntax = _STRING_OR_COMMENT.sub(lambda found: "\n" * found[0].count("\n"), text)
    # The parsers recurse into brackets, and need quadratic memory for a dotted key.
    steps = (1 if x in "[{" else -1 for x in re.findall(r"[\[\]{}]", syntax))
    dots = (key.count(".") for key in re.split(r"[=,\n]", syntax))
    _check_depth(max(*accumulate(steps), *dots, 0), where)
    try:
        tables = tomllib.loads(text) if kind == "TOML" else from_json(text)
    except ValueError as error:
        hint = ""
        # Word processors replace quotes, spaces and dashes, and chats add ```.
        if found := re.search(r"[^\x00-\x7f]|`", syntax):
            line = syntax.count("\n", 0, found.start()) + 1
            name = unicodedata.name(found[0], "control character").lower()
            hint = f"; line {line} has a {name}, so type it again in a text editor"
        raise ConfigError(f"{where}: not valid {kind}: {error}{hint}") from error
    if not isinstance(tables, dict):
        raise ConfigError(
            f"{where}: must hold one JSON object, got {validate.safe_repr(tables)}"
        )
    level: list[Any] = [tables]
    depth = 0
    while level:  # brackets and dotted keys add up
        _check_depth(depth, where)
        inner = (x.values() if isinstance(x, dict) else x for x in level)
        level = [x for items in inner for x in items if isinstance(x, dict | list)]
        depth += 1
    return tables


def _check_depth(depth: int, where: str) -> None:
    if depth > MAX_DEPTH:
        raise ConfigError(f"{where}: nested deeper than {MAX_DEPTH} levels")


def check_surrogates(text: str, where: str) -> None:
    """Reject lone surrogates, which cannot be written to a file."""
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise ConfigError(
            f"{where}: must be Unicode text, got half of a surrogate pair "
            f"{validate.safe_repr(text[error.start])}; write the character itself"
        ) from error


def to_toml(tables: Mapping[str, Any]) -> str:
    """Return plain tables as TOML; None is written as ``"none"``."""
    return tomli_w.dumps(_without_none(tables))


def _without_none(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _without_none(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return list(map(_without_none, value))
    return "none" if value is None else value
