"""Peers by the names of their vertices, and how texts call them.

A network gives every peer a label: its number, or the name of its vertex in the graph
that the network was made from. The number stays what everything is stored by.
"""

import difflib
import unicodedata
from collections.abc import Sequence

from dfl_unlearn._base import validate
from dfl_unlearn.errors import UnknownPeerError


def has_names(labels: Sequence[str]) -> bool:
    """Tell whether a network has names of its own, other than the peers' numbers."""
    return any(label != str(peer) for peer, label in enumerate(labels))


def peer_labels(labels: Sequence[str]) -> Sequence[str]:
    """Return a name per peer; "" for all of them where they are only numbered."""
    return labels if has_names(labels) else [""] * len(labels)


def called(labels: Sequence[str], peer: int) -> str:
    """Return what texts call a peer: ``peer 3``, or ``peer 3 (bob)`` where it is named.

    Args:
        labels: Of the network, one per peer.
        peer: Its number.

    Returns:
        Clean text. A name that is a number is said to be a name.
    """
    return f"peer {number_and_name(labels, peer)}"


def number_and_name(labels: Sequence[str], peer: int) -> str:
    """Return what ``called`` does without the word, e.g. ``3 (bob)``."""
    label = validate.clean(labels[peer])
    if label == str(peer):
        return label
    return f"{peer} ({'named ' if _is_number(label) else ''}{label})"


def find_peer(name: str, labels: Sequence[str]) -> int:
    """Return the number of the peer with a name.

    - name: As in the graph; accents may be written in another form.
    """
    found = [peer for peer, label in enumerate(labels) if label == name]
    if not found:
        same = _composed(name)
        found = [peer for peer, label in enumerate(labels) if _composed(label) == same]
    if len(found) > 1:
        numbers = ", ".join(map(str, found[:10]))
        raise UnknownPeerError(
            f"peer: must be one peer's name, got {validate.show(name)}, which is that "
            f"of peers {numbers}{', ...' if len(found) > 10 else ''}; give the number"
        )
    if found:
        return found[0]
    if not has_names(labels):
        raise UnknownPeerError(
            f"peer: must be in 0..{len(labels) - 1}, got {validate.show(name)}; the "
            "peers of this network have numbers only"
        )
    number = (
        f"; for peer number {int(name)} give the integer" if _fits(name, labels) else ""
    )
    raise UnknownPeerError(
        f"peer: must be the name of a peer, got {validate.show(name)}; "
        f"{_nearest(name, labels)}{number}"
    )


def peer_number(peer: int | str, labels: Sequence[str]) -> int:
    """Return the number of a peer that is given by its number or by its name."""
    if isinstance(peer, str):
        return find_peer(peer, labels)
    validate.integer(
        peer=peer,
        at_least=0,
        at_most=len(labels) - 1,
        error=UnknownPeerError,
        why="give a peer's number, or its name as a text",
    )
    return int(peer)


def other_meaning(peer: int, labels: Sequence[str]) -> str:
    """Return which peer a number means where another one has it as its name."""
    if not 0 <= peer < len(labels) or labels[peer] == str(peer):
        return ""
    others = [i for i, label in enumerate(labels) if label == str(peer)]
    if not others:
        return ""
    return (
        f"{called(labels, peer)} is meant, not the one named {peer}, which is peer "
        f"{others[0]}"
    )


def _nearest(name: str, labels: Sequence[str]) -> str:
    """Return names that may have been meant, or some that there are."""
    folded = {label.casefold().strip(): label for label in reversed(labels)}
    near = difflib.get_close_matches(name.casefold().strip(), folded, n=3)
    if near:
        return (
            "did you mean " + " or ".join(validate.show(folded[n]) for n in near) + "?"
        )
    some = ", ".join(validate.show(label) for label in labels[:5])
    return f"there are {some}{', ...' if len(labels) > 5 else ''}"


def _composed(name: str) -> str:
    return unicodedata.normalize("NFC", name)


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdecimal()


def _fits(name: str, labels: Sequence[str]) -> bool:
    return _is_number(name) and len(name) < 10 and int(name) < len(labels)
