"""The ticks of an axis and their labels.

A ``unit`` is that of a metric. ``"fraction"`` is written in percent, and ``"bytes"``,
``"gradients"`` and ``"messages"`` with k, M, G or T. ``"integer"`` is for rounds and
hops, which get no tick between two integers. Any other unit gives plain numbers.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import count

import numpy as np
from numpy.typing import ArrayLike, NDArray

COUNTS = ("bytes", "gradients", "messages")
_NEVER_NEGATIVE = (
    *COUNTS,
    *("hops", "numbers", "peers", "requests", "rounds", "samples", "seconds", "steps"),
)
_PREFIXES = ((1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k"))
_ROUND = (1, 2, 5)
_SLACK = 1e-9  # keeps a tick at the very end of an axis despite rounding


def percent(fraction: float) -> str:
    """Format a fraction as a percentage with about three significant digits."""
    if math.isnan(fraction):
        return "-"
    value = 100 * fraction
    return f"{value:,.0f} %" if abs(value) >= 999.5 else f"{value:.3g} %"


def axis_ticks(
    low: float, high: float, unit: str = "", *, log: bool = False, most: int = 6
) -> dict[float, str]:
    """Return two to ``most`` round values from ``low`` to ``high``, with their labels.

    The labels are distinct. Only an axis without length, or one of integers that spans
    fewer than two, has fewer ticks.

    Example:
        >>> list(axis_ticks(0.9275, 0.9325, "fraction", most=4).values())
        ['92.8 %', '93.0 %', '93.2 %']
        >>> list(axis_ticks(300, 4e6, "bytes", log=True).values())
        ['1 kB', '10 kB', '100 kB', '1 MB']
    """
    if high - low <= _SLACK * abs(high):
        return {low: tick_labels([low], unit)[0]}
    values = _densest(_logarithmic(low, high), most) if log else []
    if len(values) < 2:
        values = _densest(_linear(low, high, unit == "integer"), most)
    return dict(zip(values, tick_labels(values, unit), strict=True))


def tick_labels(values: Sequence[float], unit: str = "") -> list[str]:
    """Write round values in full, and evenly spaced ones with equally many decimals."""
    if unit in COUNTS:
        return [_with_prefix(value, "B" if unit == "bytes" else "") for value in values]
    factor, sign = (100, " %") if unit == "fraction" else (1, "")
    texts = [f"{factor * value + 0:,.12g}" for value in values]
    steps = {f"{values[k] - values[k - 1]:.3g}" for k in range(1, len(values))}
    is_even = len(values) > 2 and len(steps) == 1
    if any("e" in text for text in texts) or max(values, default=0) >= 1e7:
        texts = [_with_exponent(factor * value) for value in values]
    elif is_even:
        decimals = max(len(text.partition(".")[2]) for text in texts)
        texts = [f"{factor * value + 0:,.{decimals}f}" for value in values]
    return [text.replace("-", "\N{MINUS SIGN}") + sign for text in texts]


def share_limits(least: float, greatest: float) -> tuple[float, float]:
    """Return the values that an axis of fractions must not pass, given its data.

    These are 0 and 1, unless the data pass them, as a difference or a ratio can.
    """
    return -math.inf if least < -_SLACK else 0, math.inf if greatest > 1 + 1e-6 else 1


def spread_ends(
    mean: ArrayLike, spread: ArrayLike, unit: str, requests: ArrayLike = math.inf
) -> NDArray[np.float64]:
    """Return the lower and the upper ends of bars or bands, within the unit's range.

    A number of requests cannot pass ``requests``, the length of its stream.
    """
    mean = np.asarray(mean, dtype=np.float64)
    spread = np.asarray(spread, dtype=np.float64)
    ends = np.array([mean - spread, mean + spread])
    if unit == "fraction":
        known = mean[np.isfinite(mean)]
        return ends.clip(*share_limits(known.min(initial=0), known.max(initial=1)))
    least = 0 if unit in _NEVER_NEGATIVE else -math.inf
    greatest = np.asarray(requests if unit == "requests" else math.inf)
    return np.asarray(ends.clip(least, greatest))


def _densest(choices: Iterable[list[float]], most: int) -> list[float]:
    """Return the first of ever sparser choices that has at most ``most`` ticks."""
    denser: list[float] = []
    for values in choices:
        if len(values) <= most:
            break
        denser = values
    return [denser[0], denser[-1]] if denser and len(values) < 2 else values


def _linear(low: float, high: float, whole: bool) -> Iterator[list[float]]:
    """Yield the multiples of 1, 2 or 5 times a power of ten, for ever larger steps."""
    finest = math.floor(math.log10(high - low)) - 1
    for power in count(max(finest, 0) if whole else finest):
        for digit in _ROUND:
            step = digit * 10.0**power
            first = math.ceil(low / step - _SLACK)
            last = math.floor(high / step + _SLACK)
            yield [float(f"{k * digit}e{power}") for k in range(first, last + 1)]


def _logarithmic(low: float, high: float) -> Iterator[list[float]]:
    """Yield 1, 2 and 5 times the powers of ten, and then ever fewer of the powers."""
    powers = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)

    def within(digits: Sequence[int], stride: int) -> list[float]:
        values = (float(f"{d}e{p}") for p in powers if p % stride == 0 for d in digits)
        return [x for x in values if low * (1 - _SLACK) <= x <= high * (1 + _SLACK)]

    yield within(_ROUND, 1)
    for stride in count(1):
        yield within((1,), stride)


def _with_prefix(value: float, symbol: str) -> str:
    size, prefix = next((pair for pair in _PREFIXES if abs(value) >= pair[0]), (1, ""))
    return f"{value / size:.12g} {prefix}{symbol}".rstrip()


def _with_exponent(value: float) -> str:
    digits, _, power = f"{value:.11e}".partition("e")
    if not -3 <= int(power) <= 3:
        return f"{float(digits):.12g}e{int(power)}"
    return f"{value:,.12g}"
