"""The peers' names, and the one rule by which an argument refers to a peer.

A string is a name. An integer is a name if the names are integers, as in NetworkX, and
otherwise it is a position. Arrays and stored files count peers by position.
"""

import difflib
import unicodedata
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from dfl_unlearn._core import validate
from dfl_unlearn._core.integer_text import as_integer
from dfl_unlearn._core.peer_names import has_names, name_of_peer, visible_name
from dfl_unlearn.errors import UnknownPeerError

Peer = int | str
"""A peer as a user gives it; ``Roster.index`` finds its position."""


class Position(int):
    """A position that was already looked up, and so is never taken for a name.

    Attributes:
        names: The names that it counts, if they are known. It follows its name to a
            roster that has all these names in another order.
    """

    names: tuple[str, ...] = ()

    @property
    def key(self) -> Peer:
        """Its name, as in ``Roster.key``; itself if that is not known."""
        return Roster(self.names).key(self) if self.names else self


@dataclass(frozen=True)
class Roster:
    """The names of the peers, in the order of their positions.

    Attributes:
        names: One name per peer.
        is_anonymous: Whether the names only count the peers, so that the same numbers
            in another roster need not be the same peers.

    Example:
        >>> hospitals, friends = Roster(("1", "2", "3")), Roster(("ann", "bob"))
        >>> hospitals.index(1), friends.index(1), friends.index("bob")
        (0, 1, 1)
    """

    names: tuple[str, ...]
    is_anonymous: bool = False

    @classmethod
    def anonymous(cls, n: int) -> Roster:
        """Return the roster of n peers without names."""
        return cls(tuple(map(str, range(n))), is_anonymous=True)

    @cached_property
    def has_names(self) -> bool:
        """Whether any name differs from the position of its peer."""
        return has_names(self.names)

    @cached_property
    def has_integer_names(self) -> bool:
        """Whether an integer can mean another peer than the one at that position."""
        return any(self.numbered(i) != [i] for i in range(len(self.names)))

    def index(self, peer: Peer) -> Position:
        """Return the position of a peer that a user has given.

        Raises:
            UnknownPeerError: If there is no such peer, or several share the name.
        """
        if isinstance(peer, str):
            return self._only(peer, self._spelled_like(peer))
        validate.integer(peer=peer, why="give a peer's number, or its name as a string")
        if not isinstance(peer, Position):
            return self._only(int(peer), self.numbered(int(peer)))
        if self._has_all(peer.names):
            return self.index(peer.names[peer])
        if not 0 <= peer < len(self.names):
            raise UnknownPeerError(self._out_of_range(peer))
        return peer if self.is_anonymous else self.at(peer)

    def numbered(self, number: int) -> list[int]:
        """Return the positions that an integer can mean; one, unless it is wrong."""
        if named := self._by_number.get(number):
            exact = [i for i in named if self.names[i] == str(number)]
            return exact or named
        # Among mixed names, only a peer whose name is no integer goes by its position.
        is_position = 0 <= number < len(self.names)
        return (
            [number] if is_position and as_integer(self.names[number]) is None else []
        )

    def at(self, position: int) -> Position:
        """Return a position in the form that ``index`` leaves as it is."""
        found = Position(position)
        found.names = () if self.is_anonymous else self.names
        return found

    def label(self, position: int) -> str:
        """Return a peer's name as it is printed; a shared name has the position."""
        name = name_of_peer(self.names, position)
        is_shared = self._counts[self.names[position]] > 1
        return f"{name} (position {position})" if is_shared else name

    def key(self, position: int) -> Peer:
        """Return a peer's name as an argument takes it, which may be an integer."""
        name = self.names[position]
        return self.at(position) if self._counts[name] > 1 else as_key(name)

    def parse(self, text: str) -> Peer:
        """Return the peer that a word of a command line stands for."""
        number = as_integer(text)
        is_other_spelling = text in self.names and text != str(number)
        return text if number is None or is_other_spelling else number

    @cached_property
    def _counts(self) -> Counter[str]:
        return Counter(self.names)

    @cached_property
    def _by_number(self) -> dict[int, list[int]]:
        found: dict[int, list[int]] = {}
        for position, name in enumerate(self.names):
            if (number := as_integer(name)) is not None:
                found.setdefault(number, []).append(position)
        return found

    def _has_all(self, names: tuple[str, ...]) -> bool:
        """Return whether these are names of this roster, but in other places."""
        ours = self.names
        if self.is_anonymous or names is ours or names == ours[: len(names)]:
            return False
        shared = set(map(visible_name, names)) & set(map(visible_name, ours))
        return len(shared) == len(names)

    def _spelled_like(self, name: str) -> list[int]:
        """Return the peers with a name, or else with one that looks alike."""
        for spelled in (str, _composed, visible_name):
            same = spelled(name)
            if found := [i for i, x in enumerate(self.names) if spelled(x) == same]:
                break
        return found

    def _only(self, peer: Peer, found: Sequence[int]) -> Position:
        """Return the one position that was found for a peer."""
        if len(found) == 1:
            return self.at(found[0])
        got = validate.safe_repr(peer)
        if found:
            raise UnknownPeerError(
                f"peer: must be a unique name, got {got}, which is shared by the peers "
                f"at the positions {validate.safe_repr(found[:10])}; give "
                f"topology.roster.at({found[0]}) for the first, or rename them"
            )
        if isinstance(peer, int) and not (self.has_names and self._has_only_numbers):
            if not 0 <= peer < len(self.names):
                raise UnknownPeerError(self._out_of_range(peer))
        elif not self.has_names:
            raise UnknownPeerError(
                f"peer: must be in 0..{len(self.names) - 1}, got {got}; the peers of "
                "this topology have no names"
            )
        raise UnknownPeerError(
            f"peer: must be the name of a peer, got {got}; {self._suggestion(peer)}"
        )

    @property
    def _has_only_numbers(self) -> bool:
        return sum(map(len, self._by_number.values())) == len(self.names)

    def _out_of_range(self, position: int) -> str:
        n, got = len(self.names), validate.safe_repr(position)
        hint = f"this network has {n} peers"
        if named := self._by_number.get(position):
            hint = f"that is the name of the peer at position {named[0]}"
        return f"peer: must be in 0..{n - 1}, got {got}; {hint}"

    def _suggestion(self, peer: Peer) -> str:
        """Suggest similar names, or list a few existing ones."""
        some = ", ".join(validate.safe_repr(name) for name in self.names[:5])
        listed = f"the names are {some}{', ...' if len(self.names) > 5 else ''}"
        if isinstance(peer, int):
            return f"an integer is a name here, and {listed}"
        number = as_integer(peer)
        if number is not None and self.numbered(number) == [number]:
            return f"{listed}; for peer number {number} give the integer"
        folded = {name.casefold().strip(): name for name in reversed(self.names)}
        near = difflib.get_close_matches(peer.casefold().strip(), folded, n=3)
        options = " or ".join(validate.safe_repr(folded[name]) for name in near)
        return f"did you mean {options}?" if near else listed


def as_key(name: str) -> Peer:
    """Return a name as arguments and frames have it: an integer if it is one."""
    number = as_integer(name)
    return number if number is not None and str(number) == name else name


def name_of(peer: int) -> str:
    """Return the name that a position knows, as a message shows it; else the number."""
    key = peer.key if isinstance(peer, Position) else peer
    return validate.strip_control_chars(str(key))


def as_position(index: int) -> Position:
    """Mark an index as a position; one that knows its names keeps them."""
    return index if isinstance(index, Position) else Position(index)


def validated_peer(peer: object, argument: str, why: str = "") -> Peer:
    """Return a user's peer as a string or an integer, before the names are known."""
    if isinstance(peer, Position):
        return peer
    if isinstance(peer, str):
        return str(peer)
    named: dict[str, Any] = {argument: peer}
    validate.integer(why=why or "or give the peer's name as a string", **named)
    return int(named[argument])


def _composed(name: str) -> str:
    return unicodedata.normalize("NFC", name)
