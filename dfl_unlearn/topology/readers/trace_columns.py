"""Which columns of a contact trace hold the time and the two peers.

The header's names give the possible readings, and the content decides among them. The
usual reading, ``time i j`` or a clear ``i j time``, is never refused while the file
allows it: if another fits as well, a warning names both.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidArgumentError, TopologyError
from dfl_unlearn.topology.readers.edge_arrays import warn_ambiguous_input
from dfl_unlearn.topology.readers.node_name_order import is_number
from dfl_unlearn.topology.readers.text_table import TextTable

DATE = re.compile(r"\d{4}-\d\d-\d\d")
FEWEST_LINES = 10
"""Fewer lines do not tell one reading from another by their content."""
LEAST_OVERLAP = 0.25
"""Share of names that two columns of peers have in common."""

# Each of these matches one word of a column's name.
_TIME = re.compile(
    r"ts|(unix|date)?time(stamp|step|slot)?s?|date|seconds?|step|rounds?|epoch|tick|slot"
    r"|frame|period|iteration|snapshot|minute|hour|day|week|month|year|created"
)
_INTERVAL = re.compile(r"start|begin|onset|end|stop|terminus")
_PEER = re.compile(
    r"src|dst|dest(ination)?|source|target|from|to|sender|receiver|recipient|caller"
    r"|callee|tail|head|node|peer|vertex|user|person|agent|device"
)
_MEASURE = re.compile(r"weight|duration|rating|distance|rssi|bytes")
# These match a whole name.
_SHORT_PEER = re.compile(r"[ijuv]|id ?[12abij]")
_ROW_NUMBER = re.compile(r"|id|index|row|unnamed 0")

_MOST_COLUMNS = 32
_MOST_LINES = 20_000  # evenly spaced lines that are compared
_SELF_CONTACTS = 0.02  # largest share of lines that name one peer twice


class Reading(NamedTuple):
    """The positions of a trace's time and of its two peers."""

    time: int
    i: int
    j: int


class _Evidence(NamedTuple):
    """What speaks for a reading."""

    has_peers: bool  # both columns hold the same names, but rarely in one line
    time_varies: bool
    time_is_sorted: bool

    def beats(self, other: "_Evidence") -> bool:
        """Return whether it has all that speaks for another reading, and more."""
        return self != other and all(a >= b for a, b in zip(self, other, strict=True))


def is_time(text: str) -> bool:
    """Return whether a field is a number or begins with an ISO 8601 date."""
    return is_number(text.replace(",", ".")) or DATE.match(text) is not None


def overlap(one: set[str], other: set[str]) -> float:
    """Return the share of all names that both sets have."""
    return len(one & other) / len(one | other)


def time_names(header: Sequence[str]) -> list[int]:
    """Return the columns whose names mean a time."""
    names = list(map(_words, header))
    measures = _having(_MEASURE, header)
    times = [k for k in _having(_TIME, header) if k not in measures]
    if not (times and "s" in names):  # s and t are then source and target
        times += [k for k, name in enumerate(names) if name == "t"]
    if not times and len(header) > 3:  # in three columns, start and end are peers
        times = _having(_INTERVAL, header)
    return sorted(times)


def peer_names(header: Sequence[str]) -> list[int]:
    """Return the columns whose names mean a peer."""
    short = [k for k, name in enumerate(header) if _SHORT_PEER.fullmatch(_words(name))]
    others = {*time_names(header), *_having(_MEASURE, header)}
    return sorted({*_having(_PEER, header), *short} - others)


def stated_reading(
    columns: Sequence[int | str], header: Sequence[str], width: int
) -> Reading:
    """Return the reading that the argument ``columns`` of ``load_contacts`` states."""
    validate.of_type((tuple, list), why="e.g. ('time', 'src', 'dst')", columns=columns)
    positions = []
    for column in columns:
        if isinstance(column, str) and column in header[:width]:
            positions.append(header.index(column))
        elif type(column) is int and 0 <= column < width:
            positions.append(column)
        else:
            names = f", or names among {validate.safe_repr(header)}" if header else ""
            raise InvalidArgumentError(
                f"columns: must be numbers from 0 to {width - 1}{names}, got "
                f"{validate.safe_repr(column)}; choose among these"
            )
    if len(positions) != 3 or len(set(positions)) != 3:
        raise InvalidArgumentError(
            "columns: must be three different columns, got "
            f"{validate.safe_repr(columns)}; give the time and then the two peers"
        )
    return Reading(*positions)


def choose_reading(
    body: TextTable, header: Sequence[str], usual: Reading, where: str
) -> Reading:
    """Return the reading that the names and the content of the columns support.

    Raises:
        TopologyError: If none or several remain, and the ``usual`` one is not among
            them.
    """
    step = -(-len(body.lines) // _MOST_LINES)
    columns = [column[::step] for column in body.columns[:_MOST_COLUMNS]]
    header = header[: len(columns)]
    readings = _possible_readings(columns, header)
    if not readings and not header:
        return usual  # reading it names the line that has no time
    if not readings:
        raise TopologyError(
            f"{where}: must have a column of times and two of peers, got the columns "
            f"{validate.safe_repr(header)}; name them with columns=(time, i, j), or "
            "read a file without times with load_topology"
        )
    # Content cannot tell which of several named times is meant.
    if not time_names(header):
        readings = _best_supported(readings, columns, usual)
    elif len(columns[0]) >= FEWEST_LINES:
        with_peers = [x for x in readings if _evidence(x, columns).has_peers]
        if with_peers and usual not in readings:
            readings = with_peers
    if len(readings) == 1:
        return readings[0]
    readings.sort(key=lambda reading: reading != usual)
    stated = [f"columns={_as_argument(each, header)}" for each in readings]
    if usual not in readings:
        raise TopologyError(
            f"{where}: must have one column of times and two of peers, got "
            f"{len(readings)} possible readings; give the time and the peers with "
            f"{' or '.join(stated[:4])}"
        )
    warn_ambiguous_input(
        f"{where}: the time and the peers were read as {stated[0]}, but "
        f"{stated[1]} is possible too; pass the right one"
    )
    return usual


def _possible_readings(
    columns: Sequence[list[str]], header: Sequence[str]
) -> list[Reading]:
    """Return one reading for each column that may be the time."""
    named, peers = time_names(header), peer_names(header)
    measures = _having(_MEASURE, header)
    timed = [k for k, column in enumerate(columns) if any(map(is_time, column))]
    if named:
        times = [k for k in named if k in timed] or named[:1]
    else:
        times = [k for k in timed if k not in (*peers, *measures)]
    numbering = [k for k, x in enumerate(header) if _ROW_NUMBER.fullmatch(_words(x))]
    dates = [k for k, column in enumerate(columns) if DATE.match(column[0])]
    unlikely = {*named, *measures, *numbering, *dates}
    if len(peers) != 2:  # a further column may describe a peer, as in source_class
        peers = []
    readings = []
    for time in times:
        others = [k for k in range(len(columns)) if k != time]
        others.sort(key=lambda k: (k not in peers, k in unlikely))
        if set(others[:2]).isdisjoint(dates):
            readings.append(Reading(time, *sorted(others[:2])))
    return readings


def _best_supported(
    readings: Sequence[Reading], columns: Sequence[list[str]], usual: Reading
) -> list[Reading]:
    """Return the readings that no other one beats by its content."""
    evidence = {reading: _evidence(reading, columns) for reading in readings}
    if usual in evidence and evidence[usual].has_peers:
        evidence = {x: found for x, found in evidence.items() if found.has_peers}
    best = [
        reading
        for reading, found in evidence.items()
        if not any(other.beats(found) for other in evidence.values())
    ]
    if usual not in evidence:
        return best
    is_short = len(columns[0]) < FEWEST_LINES
    if usual in best:
        return [usual] if is_short else best
    # Two groups of peers, such as clients and servers, have no names in common.
    if is_short or not any(evidence[reading].has_peers for reading in best):
        return [usual, *best]
    return best


def _evidence(reading: Reading, columns: Sequence[list[str]]) -> _Evidence:
    texts, first, second = (columns[k] for k in reading)
    same = sum(a == b for a, b in zip(first, second, strict=True))
    shared = overlap(set(first), set(second)) > LEAST_OVERLAP
    numbers = [text.replace(",", ".") for text in texts]
    times = np.array(numbers, dtype=float if all(map(is_number, numbers)) else str)
    is_sorted = (times[1:] >= times[:-1]).all() or (times[1:] <= times[:-1]).all()
    varies = len(set(texts)) > 1
    return _Evidence(
        has_peers=shared and same <= _SELF_CONTACTS * len(first),
        time_varies=varies,
        time_is_sorted=varies and bool(is_sorted),
    )


def _as_argument(reading: Reading, header: Sequence[str]) -> str:
    """Format a reading by its columns' names if they identify them, else by number."""
    if max(reading) < len(header) and len(set(header)) == len(header):
        return f"({', '.join(validate.safe_repr(header[k]) for k in reading)})"
    return str(tuple(reading))


def _words(name: str) -> str:
    """Return a name as words in lower case, e.g. ``node 1 id`` for ``Node1_ID``."""
    spaced = re.sub(r"(?<=[a-z])(?=[A-Z\d])", " ", name)
    return " ".join(re.findall(r"[^\W_]+", spaced.lower()))


def _having(word: re.Pattern[str], header: Sequence[str]) -> list[int]:
    """Return the columns whose names contain a word."""
    return [
        k
        for k, name in enumerate(header)
        if any(map(word.fullmatch, _words(name).split()))
    ]
