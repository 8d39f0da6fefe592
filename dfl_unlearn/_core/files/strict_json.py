"""Strict JSON parsing that rejects input which ``json.loads`` accepts silently."""

import json
import math
from collections import Counter
from typing import Any


def from_json(text: str) -> Any:
    """Parse JSON, rejecting duplicate keys, non-finite numbers and lone surrogates."""
    try:
        value = json.loads(
            text,
            object_pairs_hook=_reject_duplicate_keys,
            parse_constant=_reject_nan_or_infinity,
            parse_float=_parse_finite_float,
        )
    except RecursionError as error:
        raise ValueError("nesting that is too deep") from error
    if "\\u" in text:  # only an escape can produce a lone surrogate, which won't encode
        json.dumps(value, ensure_ascii=False).encode()
    return value


def _reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        ((key, _),) = Counter(key for key, _ in pairs).most_common(1)
        raise ValueError(f"a repeated key {key[:80]!a}")
    return found


def _reject_nan_or_infinity(name: str) -> None:
    raise ValueError(f"the number {name}")


def _parse_finite_float(text: str) -> float:
    number = float(text)
    if not math.isfinite(number):
        raise ValueError(f"the number {text[:40]}")
    return number
