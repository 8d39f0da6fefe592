"""Canonicalisation and natural ordering of the vertex names in an edge list."""

import re
import unicodedata
from collections.abc import Collection, Sequence
from decimal import Decimal

import numpy as np

from dfl_unlearn._core import validate
from dfl_unlearn.errors import TopologyError
from dfl_unlearn.topology.peer_order import natural_sort_key
from dfl_unlearn.topology.readers.edge_arrays import EdgeArrays, warn_ambiguous_input

_NUMBER = re.compile(r"[+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]{1,2})?")
_WHOLE = re.compile(r"[+-]?[0-9]+")
_PLAIN = re.compile(r"0|[1-9][0-9]{0,17}")
_MISSING = {"nan", "na", "n/a", "null", "none", "<na>", "nat", "inf", "-inf"}
_COUNTED = {"nodes", "vertices", "edges", "links", "arcs", "total", "sum", "n", "m"}
# Tokens of other notations: arrows and separators, or a name ending in a colon.
_MARKS = re.compile(r"[-=<>~:|\u2010-\u2015\u2190-\u21ff]+|[^:]*:")


def normalize_decimal_comma(name: str, *, comma: bool) -> str:
    """Replace a number's decimal comma by a point; leave other strings unchanged."""
    pointed = name.replace(",", ".") if comma and name.count(",") == 1 else name
    return pointed if pointed is not name and is_number(pointed) else name


def is_number(text: str) -> bool:
    """Return whether a string is a decimal number, optionally with an exponent."""
    return _NUMBER.fullmatch(text) is not None


def is_count(text: str) -> bool:
    """Return whether a string is a plausible vertex or edge count."""
    return text.isascii() and text.isdigit() and len(text) < 12


def could_be_edge(ends: Sequence[str], vertices: Collection[str]) -> bool:
    """Return whether two fields are distinct names, and numbers if all vertices are."""
    if not all(ends) or len(set(ends)) < 2:
        return False
    return all(map(is_number, ends)) or not all(map(is_number, vertices))


def reject_other_edge_notations(links: EdgeArrays, where: str) -> None:
    """Reject names that indicate another notation: 0 -> 1, 0: 1 2, (0 1)."""
    for k, name in enumerate(map(str, links.names)):
        if name.isalnum():
            continue
        pairs = (("(", ")"), ("[", "]"))
        whole = all(name.count(one) == name.count(two) for one, two in pairs)
        if (whole and not _MARKS.fullmatch(name)) or not name.isprintable():
            continue
        link = int(np.flatnonzero((links.tails == k) | (links.heads == k))[0])
        raise TopologyError(
            f"{links.format_location(where, link)}: must be 'u v' or 'u v weight', got "
            f"the name {validate.safe_repr(name)}; remove punctuation around and "
            "between names, and save adjacency lists as .adjlist"
        )


def canonical_names(names: list[str], where: str) -> dict[str, str]:
    """Map each name to its canonical peer name, in natural order.

    Integers written as ``1.0`` or ``1e0`` become those integers. Other names are kept
    verbatim, and numbers are sorted by value.
    """
    if all(map(_PLAIN.fullmatch, names)):
        return {name: name for name in sorted(names, key=int)}
    strange = [name for name in names if not is_number(name)]
    if strange:
        words = {name.lower() for name in strange}
        if len(strange) < len(names) and (words <= _MISSING or words <= _COUNTED):
            raise TopologyError(
                f"{where}: must name both ends of each edge, got {strange[0]!r} among "
                "numbers; fill in a missing value, and delete lines with counts"
            )
        _warn_similar_names(names, where)
        return {name: name for name in sorted(names, key=natural_sort_key)}
    if all(map(_WHOLE.fullmatch, names)):
        values = {name: Decimal(name) for name in names}
    else:
        values = _parse_float_names(names, where)
    whole = all(value == value.to_integral_value() for value in values.values())
    ordered = sorted(names, key=lambda name: (values[name], name))
    called: dict[Decimal, str] = {}
    for name in ordered:
        if whole and not _WHOLE.fullmatch(name):
            continue
        other = called.setdefault(values[name], name)
        if other != name:
            raise TopologyError(
                f"{where}: must write a peer's number in one way, got {other!r} and "
                f"{name!r}; make them identical, or pass order='name' if they are two "
                "peers"
            )
    return {
        name: called.get(values[name]) or str(int(values[name])) for name in ordered
    }


def _parse_float_names(names: list[str], where: str) -> dict[str, Decimal]:
    values = {name: Decimal(name) for name in names}
    for name, value in values.items():
        digits = len(value.normalize().as_tuple().digits)
        if "e" in name.lower() and 5 <= digits <= value.adjusted():
            raise TopologyError(
                f"{where}: must have integers with all their digits, got {name}, "
                "which was rounded; save the numbers as text or integers"
            )
    return values


def _warn_similar_names(names: list[str], where: str) -> None:
    """Warn about names that differ only in case, width or surrounding punctuation."""
    known: dict[str, str] = {}
    for name in names:
        plain = unicodedata.normalize("NFKC", name).casefold()
        key = " ".join(plain.split()).strip(" .,;:'\"") or name
        other = known.setdefault(key, name)
        if other != name:
            warn_ambiguous_input(
                f"{where}: {validate.safe_repr(other)} and {validate.safe_repr(name)} "
                "are two peers; make the names identical if they are one"
            )
            return
