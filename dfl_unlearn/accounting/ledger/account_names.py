"""Owners and observers by the peers' names, such as ``peer:bob``.

A ledger's entries are hashed and key the noise, so they count peers by position.
"""

from dataclasses import replace

from dfl_unlearn._core.peer_names import format_peers
from dfl_unlearn._core.roster import Roster
from dfl_unlearn.accounting.ledger.composition import LedgerRow
from dfl_unlearn.accounting.ledger.entries import EVERYONE, colluding_observer_id

_PREFIX = "peer:"


class PositionalId(str):
    """An id whose numbers are positions, and so are never taken for names."""

    __slots__ = ()


def peers_in(account: str) -> list[str]:
    """Return how an id spells each of its peers; nothing for any other string."""
    is_set = account.startswith("{") and account.endswith("}")
    inner = account[1:-1] if is_set else account
    if not inner.startswith(_PREFIX):
        return []
    inner = inner.removeprefix(_PREFIX)
    return inner.split(f",{_PREFIX}") if is_set else [inner]


def by_position(account: str, roster: Roster | None) -> str:
    """Return the id of the entries for the owner or observer that a user has named."""
    if roster is None or isinstance(account, PositionalId):
        return account
    words = peers_in(account) if isinstance(account, str) else []
    peers = [roster.index(roster.parse(word)) for word in words]
    return PositionalId(colluding_observer_id(peers)) if peers else account


def by_name(account: str, roster: Roster | None) -> str:
    """Return the owner or observer of an entry as it is shown."""
    if roster is None or not (peers := peers_in(account)):
        return account
    if max(map(int, peers)) >= len(roster.names):  # e.g. of a merged ledger
        return account
    names = [_PREFIX + roster.label(int(peer)) for peer in peers]
    return names[0] if len(names) == 1 else "{" + ",".join(names) + "}"


def in_words(account: str, roster: Roster | None) -> str:
    """Return the owner or observer of an entry for a sentence, as in ``peer bob``."""
    if names := peers_in(by_name(account, roster)):
        return format_peers(names, range(len(names)))
    return "every sample" if account == EVERYONE else "the public"


def named_row(row: LedgerRow, roster: Roster | None) -> LedgerRow:
    """Return a row of a ledger's table as it is shown."""
    owner, observer = by_name(row.owner, roster), by_name(row.observer, roster)
    return replace(row, owner=owner, observer=observer)
