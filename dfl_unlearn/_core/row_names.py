"""The names of the rows of every table: a kind, and what tells it from others."""

from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from hashlib import sha256
from typing import Any

from dfl_unlearn._core.grouping import grouped

Settings = Mapping[str, Any]
"""Values by their dotted keys; the key ``use`` of a table names its kind."""
_LONGEST = 60


def row_names(
    rows: Sequence[tuple[str, Settings]], groups: Sequence[Hashable] = ()
) -> list[str]:
    """Return a distinct name for each row, given its kind and its settings.

    A name has the settings that differ within the row's group, which by default is its
    kind. If that is too long, it has only those that tell the rows apart.

    Example:
        >>> walks = [("walk", {"step.hops": k, "rate": 1}) for k in (5, 9)]
        >>> row_names([*walks, ("retrain", {}), ("retrain", {})])
        ['walk hops=5', 'walk hops=9', 'retrain', 'retrain (2)']
    """
    names: dict[int, str] = {}
    groups = groups or [kind for kind, _ in rows]
    for members in grouped(zip(groups, range(len(rows)), strict=True)).values():
        keys = differing_keys([rows[k][1] for k in members])
        texts = [_name(*rows[k], keys) for k in members]
        for key in keys[::-1]:
            rest = [other for other in keys if other != key]
            shorter = [_name(*rows[k], rest) for k in members]
            is_needed = len(set(shorter)) < len(set(texts))
            if max(map(len, texts)) > _LONGEST and not is_needed:
                keys, texts = rest, shorter
        names.update(zip(members, texts, strict=True))
    return number_repeated_names([names[k] for k in range(len(rows))])


def differing_keys(settings: Sequence[Settings]) -> list[str]:
    """Return the keys that differ; a table of another kind differs by that alone."""
    found = []
    for key in dict.fromkeys(key for own in settings for key in own):
        having = [own for own in settings if key in own]
        lacking = [own for own in settings if key not in own]
        tables = {_table_around(key, own) for own in having}
        is_omitted = any(own.get(at) == kind for at, kind in tables for own in lacking)
        if is_omitted or any(own[key] != having[0][key] for own in having):
            found.append(key)
    return [key for key in found if key != "use"]


def number_repeated_names(names: Sequence[str]) -> list[str]:
    """Append a number to each repetition of a name."""
    counts, numbered = Counter[str](), []
    for name in names:
        counts[name] += 1
        numbered.append(name if counts[name] == 1 else f"{name} ({counts[name]})")
    return numbered


def shortened(value: Any) -> Any:
    """Return a value; of a long text, its ends and a hash that tells it from others."""
    if not isinstance(value, str) or len(value) <= _LONGEST:
        return value
    digest = sha256(value.encode(errors="replace")).hexdigest()
    return f"{value[:16]}...{value[-16:]} #{digest[:8]}"


def _name(kind: str, settings: Settings, keys: Sequence[str]) -> str:
    """Return ``kind key=value``; without a kind, a key needs its whole path."""
    pairs = (
        f"{_last_words(key, settings) if kind else key}={shortened(str(settings[key]))}"
        for key in keys
        if key in settings
    )
    return " ".join(filter(None, (kind, *pairs)))


def _last_words(key: str, settings: Settings) -> str:
    """Return the shortest unambiguous suffix of a dotted key."""
    parts = key.split(".")
    for k in range(len(parts) - 1, 0, -1):
        end = ".".join(parts[k:])
        if not any(f".{o}".endswith(f".{end}") for o in settings if o != key):
            return end
    return key


def _table_around(key: str, settings: Settings) -> tuple[str, Any]:
    """Return the key and the value of the innermost ``use`` around a setting."""
    table = key.removesuffix(".use")
    while table := table.rpartition(".")[0]:
        if f"{table}.use" in settings:
            return f"{table}.use", settings[f"{table}.use"]
    return "use", settings.get("use")
