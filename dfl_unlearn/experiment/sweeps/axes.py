"""Axes of a sweep, their values, and the resulting points.

An axis is a dotted field of an experiment, such as ``training.rounds`` or
``unlearning.0.epsilon``, or several comma-separated fields that take the same value.
Its values are scalars, lists or tables. In random mode they are a list of choices or a
range ``{low, high}``, which is log-uniform with ``log = true``.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import product
from numbers import Real
from pathlib import Path
from typing import Any, Literal

from dfl_unlearn._core.files.config_file import MAX_DEPTH, check_surrogates
from dfl_unlearn._core.validate import integer, number, one_of, safe_repr
from dfl_unlearn.errors import ConfigError
from dfl_unlearn.rng import RngTree

Mode = Literal["grid", "zip", "random"]
MODES: tuple[Mode, ...] = ("grid", "zip", "random")

MAX_CASES = 100_000
_RANGE = {"low", "high", "log"}
# Fields that cannot vary: the seed belongs to the replicate, the rest affect no result.
_NOT_AXES = {
    "seed": "give seeds instead",
    "name": "a case is named by its configuration",
    "execution": "it changes no result; set it once in the experiment",
    "report": "it changes no result; set it once in the experiment",
}


def parse_axis_paths(axis: str) -> tuple[tuple[str, ...], ...]:
    """Parse an axis such as ``a.b.0`` or ``a.b,c.d``.

    Returns:
        One tuple of keys per field.

    Raises:
        ConfigError: If a key is empty, or the field cannot vary.
    """
    check_surrogates(axis, "axes")
    found = tuple(
        tuple(key.strip() for key in field.split(".")) for field in axis.split(",")
    )
    for keys in found:
        if not all(keys):
            raise ConfigError(
                "axes: must be dotted fields, e.g. training.rounds, got "
                f"{safe_repr(axis)}; separate fields that vary together by commas"
            )
        if len(keys) > MAX_DEPTH:
            raise ConfigError(
                f"axes: must not be nested deeper than {MAX_DEPTH} levels, got "
                f"{safe_repr(axis)}; name a field of the experiment"
            )
        if keys[0] in _NOT_AXES:
            raise ConfigError(
                f"axes: {safe_repr(axis)} cannot vary: {_NOT_AXES[keys[0]]}, got an "
                "axis"
            )
    if len(set(found)) != len(found):
        raise ConfigError(
            f"axes: must name a field once, got {safe_repr(axis)}; drop one"
        )
    return found


def check_axes(axes: Mapping[str, Any], mode: Mode, samples: int | None) -> None:
    """Validate the names and values of the axes for the given mode."""
    one_of(MODES, mode=mode)
    if (mode == "random") != (samples is not None):
        raise ConfigError(
            f"samples: must be given for mode 'random' and left out otherwise, got "
            f"{safe_repr(samples)} for {mode!r}"
        )
    if samples is not None:
        integer(error=ConfigError, at_least=1, at_most=MAX_CASES, samples=samples)
    known: dict[tuple[str, ...], str] = {}
    for axis, values in axes.items():
        for keys in parse_axis_paths(axis):
            if keys in known:
                raise ConfigError(
                    f"axes: {'.'.join(keys)} must vary once, got it in "
                    f"{safe_repr(known[keys])} and in {safe_repr(axis)}; drop one"
                )
            known[keys] = axis
        _check_values(axis, values, mode)
    if mode == "zip" and len({len(values) for values in axes.values()}) > 1:
        sizes = ", ".join(f"{axis}: {len(values)}" for axis, values in axes.items())
        raise ConfigError(
            f"axes: must have equally many values in mode 'zip', got {sizes[:500]}; "
            "add the missing ones or use mode 'grid'"
        )


def check_case_count(*counts: int) -> None:
    """Refuse a sweep before its cases, the product of ``counts``, are listed."""
    if (total := math.prod(counts)) > MAX_CASES:
        raise ConfigError(
            f"sweep: must have at most {MAX_CASES} cases, got {total}; drop values or "
            "seeds, or use a Sweep with mode 'random'"
        )


def is_range(table: Mapping[str, Any], mode: Mode) -> bool:
    """Return whether a table on an axis is meant as a range, and not to name values."""
    has_numbers = all(isinstance(value, Real) for value in table.values())
    return mode == "random" or (has_numbers and table.keys() <= _RANGE)


def _check_values(axis: str, values: Any, mode: Mode) -> None:
    if mode == "random" and isinstance(values, Mapping):
        _check_range(axis, values)
        return
    if not isinstance(values, list) or not values:
        ranged = " or a table {low, high, log}" if mode == "random" else ""
        raise ConfigError(
            f"axes: {safe_repr(axis)} must have a list of values{ranged}, got "
            f"{safe_repr(values)}; write a single value as a list of one"
        )


def _check_range(axis: str, bounds: Mapping[str, Any]) -> None:
    if not {"low", "high"} <= bounds.keys() <= _RANGE:
        raise ConfigError(
            f"axes: the range of {safe_repr(axis)} must have low and high, and may "
            f"have log, got {', '.join(map(str, bounds)) or 'nothing'}; give choices "
            "as a list"
        )
    low, high, log = bounds["low"], bounds["high"], bounds.get("log", False)
    for name, bound in (("low", low), ("high", high)):
        if isinstance(bound, int):  # floats are exact for integers up to 2**53
            named: dict[str, Any] = {f"{axis}: {name}": bound}
            integer(error=ConfigError, at_least=-(2**53), at_most=2**53, **named)
    number(error=ConfigError, **{f"{axis}: low": low})
    number(error=ConfigError, above=low, **{f"{axis}: high": high})
    if not isinstance(log, bool):
        raise ConfigError(
            f"axes: {axis}: log must be true or false, got {safe_repr(log)}"
        )
    if log and low <= 0:
        raise ConfigError(
            f"axes: {axis}: low must be > 0 with log, got {safe_repr(low)}; raise it "
            "or drop log"
        )


def sweep_points(
    axes: Mapping[str, Any], mode: Mode, samples: int | None, seed: int
) -> list[dict[str, Any]]:
    """Return axis -> value for each point; a grid's last axis changes fastest."""
    if mode == "random":
        assert samples is not None
        return [
            {
                axis: _draw_axis_value(axis, values, seed, k)
                for axis, values in axes.items()
            }
            for k in range(samples)
        ]
    if mode == "zip" and axes:
        rows: Any = zip(*axes.values(), strict=True)
    else:
        rows = product(*axes.values())
    return [dict(zip(axes, row, strict=True)) for row in rows]


def _draw_axis_value(axis: str, values: Any, seed: int, k: int) -> Any:
    """Draw the k-th value of an axis, independently of all other draws."""
    u = float(RngTree(seed).numpy("sweep", who=axis, draw=k).random())
    return value_at(values, u)


def value_at(values: Any, u: float) -> Any:
    """Return the value at the position ``u`` in [0, 1) of a list or a range.

    Returns:
        A choice, or a value of the range, ends included; an integer if both ends are.
    """
    if not isinstance(values, Mapping):
        return values[int(u * len(values))]
    low, high = values["low"], values["high"]
    whole = isinstance(low, int) and isinstance(high, int)
    top = high + 1 if whole else high
    if values.get("log", False):
        drawn = low * (top / low) ** u
    else:
        drawn = low + u * (top - low)
    return min(math.floor(drawn), high) if whole else min(drawn, high)


def position_in_range(bounds: Mapping[str, Any], value: float) -> float:
    """Return where a value lies between the ends of a range, from 0 to 1."""
    scale = math.log if bounds.get("log", False) else float
    low, high = scale(bounds["low"]), scale(bounds["high"])
    return (scale(value) - low) / (high - low)


def to_json_value(value: Any) -> Any:
    """Convert to JSON types: arrays and tuples become lists, paths become strings.

    Returns:
        The value; an unsupported type is unchanged, for the reader to reject.
    """
    if hasattr(value, "tolist"):  # NumPy and torch
        return value.tolist()
    if isinstance(value, Mapping):
        return {str(k): to_json_value(v) for k, v in value.items()}
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return [to_json_value(item) for item in value]
    return str(value) if isinstance(value, Path) else value


def split_at_top_level_commas(text: str) -> list[str]:
    """Split ``a,b,c`` at commas outside brackets, braces and quotes; strip blanks."""
    parts, depth, quote, begin = [], 0, "", 0
    for k, letter in enumerate(text):
        if quote:
            escaped = quote == '"' and text[k - 1] == "\\"
            quote = "" if letter == quote and not escaped else quote
        elif letter in "\"'":
            quote = letter
        elif letter in "[{":
            depth += 1
        elif letter in "]}":
            depth -= 1
        elif letter == "," and depth <= 0:
            parts.append(text[begin:k].strip())
            begin = k + 1
    return [*parts, text[begin:].strip()]
