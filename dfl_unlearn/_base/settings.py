"""Settings as one line of words ``key=value``, as the command line takes them.

A line says what is not at its default. Lines are compared word by word, so that two of
them can be told apart by what differs and by nothing else.
"""

import json
import re
from collections.abc import Collection, Hashable, Iterable, Mapping
from dataclasses import MISSING, Field, fields, is_dataclass
from functools import lru_cache
from typing import Any

_PLAIN = re.compile(r"[A-Za-z_][\w./:-]*")  # needs no quotes
_WORDS = ("true", "false", "null")
DEFAULT = "default"
"""Stands for the value of a key that one line has and another one leaves out."""


def changed_settings(value: Any, always: Collection[str] = ()) -> dict[str, Any]:
    """Return the fields of a dataclass that are not at their defaults.

    - value: An instance; dataclasses inside it are followed.
    - returns: Value by dotted name, in the order of the fields. A dataclass of another
      class than the default's stands there by its class's name.
    """
    return _changed(value, None, always)


def settings_line(settings: Mapping[str, Any]) -> str:
    """Return settings as words ``key=value`` with single spaces between them.

    - settings: Value by key; keys have neither spaces nor ``=``.
    - returns: A line; equal settings give equal lines.
    """
    return " ".join(f"{key}={_word(value)}" for key, value in settings.items())


def told_apart(lines: Iterable[str]) -> dict[str, str]:
    """Return what tells lines of settings apart, by line.

    Args:
        lines: As ``settings_line`` gives them, or "" for none.

    Returns:
        Each different line with the words that are not in all of them; a key that a
        line leaves out is at its ``DEFAULT``. Equal lines alone have no such words.

    Example:
        >>> told_apart(["epsilon=1 steps=2", "epsilon=9 steps=2"])
        {'epsilon=1 steps=2': 'epsilon=1', 'epsilon=9 steps=2': 'epsilon=9'}
    """
    known = {line: _words(line) for line in dict.fromkeys(lines)}
    keys = dict.fromkeys(key for words in known.values() for key in words)
    differing = [k for k in keys if len({words.get(k) for words in known.values()}) > 1]
    return {
        line: " ".join(f"{key}={words.get(key, DEFAULT)}" for key in differing)
        for line, words in known.items()
    }


def told_apart_in_groups(
    pairs: Iterable[tuple[Hashable, str]],
) -> dict[tuple[Hashable, str], str]:
    """Return what tells lines apart from the others of their group; see ``told_apart``.

    Args:
        pairs: A group and a line each.

    Returns:
        The telling words, by pair.
    """
    groups: dict[Hashable, list[str]] = {}
    for group, line in dict.fromkeys(pairs):
        groups.setdefault(group, []).append(line)
    return {
        (group, line): words
        for group, lines in groups.items()
        for line, words in told_apart(lines).items()
    }


def _words(line: str) -> dict[str, str]:
    """Return the words of a line, by key; one without ``=`` is its own key."""
    parts = (word.partition("=") for word in line.split())
    return {key: value for key, _, value in parts}


def _changed(value: Any, base: Any, always: Collection[str]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for each in fields(value):
        name, own = each.name, getattr(value, each.name)
        default = _default(each) if base is None else getattr(base, each.name)
        if _same(own, default) and name not in always:
            continue
        if not is_dataclass(own) or isinstance(own, type):
            found[name] = own
            continue
        alike = type(own) is type(default)
        if not alike:
            found[name] = type(own).__name__
        inner = _changed(own, default if alike else None, ())
        found |= {f"{name}.{key}": item for key, item in inner.items()}
    return found


@lru_cache(maxsize=512)  # defaults are only compared with
def _default(each: Field[Any]) -> Any:
    if each.default_factory is not MISSING:
        return each.default_factory()
    return each.default


def _same(one: Any, other: Any) -> bool:
    """Compare values; those without a truth of their own, such as arrays, differ."""
    try:
        return one is other or bool(one == other)
    except (TypeError, ValueError, RuntimeError):
        return False


def _word(value: Any) -> str:
    """Return a value without spaces: a plain text as it is, else JSON."""
    if isinstance(value, str) and _PLAIN.fullmatch(value) and value not in _WORDS:
        return value
    if isinstance(value, float) and value.is_integer() and abs(value) < 1e15:
        value = int(value)
    if isinstance(value, frozenset | set):
        value = sorted(value, key=str)
    try:
        text = json.dumps(value, separators=(",", ":"), ensure_ascii=False)
    except (TypeError, ValueError):  # of a type that JSON does not know
        text = repr(value)
        if " at 0x" in text:  # which is another one in every process
            text = type(value).__name__
    return re.sub(r"\s", lambda found: f"\\u{ord(found[0]):04x}", text)
