"""Lookup of peers by name, and formatting of peers in messages.

A topology gives every peer a label: either its index or the name of its vertex in the
source graph. Everything is stored by index.
"""

import difflib
import re
import unicodedata
from collections.abc import Sequence

from dfl_unlearn._core import validate
from dfl_unlearn.errors import UnknownPeerError

_LINE_END = re.compile(r"\s*[\t\n\r]\s*")
# Joiners, word separators and direction marks, with which Persian, Indic, Khmer,
# Mongolian and Hebrew are spelled. None of them overrides the direction of a text.
_SPELLING = frozenset("\u061c\u180e\u200b\u200c\u200d\u200e\u200f\u2060")


def to_single_line(name: str) -> str:
    """Replace line breaks and tabs by spaces; yEd writes multi-line labels."""
    return _LINE_END.sub(" ", name).strip() if _LINE_END.search(name) else name


def as_label(name: str) -> str:
    """Return a name in one line, without the controls that its script does not need."""
    line = to_single_line(name)
    if (visible := validate.strip_control_chars(line)).isascii():
        return visible
    return "".join(x for x in line if x in _SPELLING or validate.strip_control_chars(x))


def visible_name(name: str) -> str:
    """Return a name as messages show it, in one Unicode form."""
    return _normalize_unicode(validate.strip_control_chars(to_single_line(name)))


def has_names(labels: Sequence[str]) -> bool:
    """Return whether any label differs from the index of its peer."""
    return any(label != str(peer) for peer, label in enumerate(labels))


def peer_labels(labels: Sequence[str]) -> Sequence[str]:
    """Return the name of each peer, or "" for each if the peers are unnamed."""
    return labels if has_names(labels) else [""] * len(labels)


def format_peer(labels: Sequence[str], peer: int) -> str:
    """Format a peer for a message: ``peer 3``, or ``peer 3 (bob)`` if it is named.

    Control characters are removed, and a numeric name is shown as ``(named 7)``.
    """
    return f"peer {format_peer_id(labels, peer)}"


def format_peer_id(labels: Sequence[str], peer: int) -> str:
    """Like ``format_peer``, but without the word "peer", e.g. ``3 (bob)``."""
    label = validate.strip_control_chars(labels[peer])
    if label == str(peer):
        return label
    return f"{peer} ({'named ' if _is_number(label) else ''}{label})"


def name_of_peer(labels: Sequence[str], peer: int) -> str:
    """Return a peer's label alone, without control characters."""
    return validate.strip_control_chars(labels[peer])


def peer_numbers(labels: Sequence[str]) -> list[str]:
    """Return the one number by which a figure may call each peer, or "".

    This is the index, unless the user's names are other numbers. Then it is the name,
    and a peer whose name is no number has none.
    """
    if all(label == str(i) for i, label in enumerate(labels) if _is_number(label)):
        return [str(i) for i in range(len(labels))]
    return [label if _is_number(label) else "" for label in labels]


def find_peer(name: str, labels: Sequence[str]) -> int:
    """Return the index of the peer with a name, or else with one that looks alike."""
    for spelled in (str, _normalize_unicode, visible_name):
        same = spelled(name)
        if found := [i for i, label in enumerate(labels) if spelled(label) == same]:
            break
    if len(found) > 1:
        numbers = ", ".join(map(str, found[:10]))
        raise UnknownPeerError(
            f"peer: must be a unique name, got {validate.safe_repr(name)}, which is "
            f"shared by peers {numbers}{', ...' if len(found) > 10 else ''}; give the "
            "number"
        )
    if found:
        return found[0]
    if not has_names(labels):
        raise UnknownPeerError(
            f"peer: must be in 0..{len(labels) - 1}, got {validate.safe_repr(name)}; "
            "the peers of this topology have no names"
        )
    number = (
        f"; for peer number {int(name)} give the integer"
        if _is_valid_index(name, labels)
        else ""
    )
    raise UnknownPeerError(
        f"peer: must be the name of a peer, got {validate.safe_repr(name)}; "
        f"{_suggest_names(name, labels)}{number}"
    )


def resolve_peer(peer: int | str, labels: Sequence[str]) -> int:
    """Return the index of a peer given by index or by name."""
    if isinstance(peer, str):
        return find_peer(peer, labels)
    validate.integer(
        peer=peer,
        at_least=0,
        at_most=len(labels) - 1,
        error=UnknownPeerError,
        why="give a peer's number, or its name as a string",
    )
    return int(peer)


def ambiguous_peer_note(peer: int, labels: Sequence[str]) -> str:
    """Return a note if a peer's index is also another peer's name, else ""."""
    if not 0 <= peer < len(labels) or labels[peer] == str(peer):
        return ""
    others = [i for i, label in enumerate(labels) if label == str(peer)]
    if not others:
        return ""
    return (
        f"{format_peer(labels, peer)} is meant, not the one named {peer}, which is "
        f"peer {others[0]}"
    )


def _suggest_names(name: str, labels: Sequence[str]) -> str:
    """Suggest similar names, or list a few existing ones."""
    folded = {label.casefold().strip(): label for label in reversed(labels)}
    near = difflib.get_close_matches(name.casefold().strip(), folded, n=3)
    if near:
        return (
            "did you mean "
            + " or ".join(validate.safe_repr(folded[n]) for n in near)
            + "?"
        )
    some = ", ".join(validate.safe_repr(label) for label in labels[:5])
    return f"the names are {some}{', ...' if len(labels) > 5 else ''}"


def _normalize_unicode(name: str) -> str:
    return unicodedata.normalize("NFC", name)


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdecimal()


def _is_valid_index(name: str, labels: Sequence[str]) -> bool:
    return _is_number(name) and len(name) < 10 and int(name) < len(labels)
