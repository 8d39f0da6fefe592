"""In-memory index of ledger entries by owner, release and noise stream."""

from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256

from dfl_unlearn.accounting.ledger.entries import START, LedgerEntry, decode_entry
from dfl_unlearn.accounting.mechanisms import Mechanism, SampledGaussianMechanism
from dfl_unlearn.errors import (
    AdjacencyMismatchError,
    InvalidArgumentError,
    LedgerCorruptError,
    LedgerFormatError,
)


class EntryIndex:
    """All entries of a ledger, oldest first, each in its current state."""

    def __init__(self) -> None:
        """Create an empty index."""
        self.entries: list[LedgerEntry] = []
        self._of_owner: dict[str, list[int]] = {}
        self._of_release: dict[str, list[int]] = {}
        self._streams: dict[str, str] = {}  # noise stream -> release

    def copy(self) -> EntryIndex:
        """Return an index of the same entries that shares no later change."""
        twin = EntryIndex()
        twin.entries, twin._streams = [*self.entries], {**self._streams}
        twin._of_owner = {key: [*at] for key, at in self._of_owner.items()}
        twin._of_release = {key: [*at] for key, at in self._of_release.items()}
        return twin

    @property
    def owners(self) -> tuple[str, ...]:
        """All owners that have an entry."""
        return tuple(self._of_owner)

    def entries_of_owner(self, owner: str) -> list[LedgerEntry]:
        """Return one owner's entries."""
        return [self.entries[at] for at in self._of_owner.get(owner, ())]

    def entries_of_release(self, release_id: str) -> list[LedgerEntry]:
        """Return the entries of one release."""
        return [self.entries[at] for at in self._of_release.get(release_id, ())]

    def draws(self, stream: str, key: str) -> int:
        """Return the first unused draw number of a noise stream.

        ``key`` is the attempt key that ends the stream name, or "".
        """
        draw, end = 0, f"/{key}" if key else ""
        while f"{stream}/{draw}{end}" in self._streams:
            draw += 1
        return draw

    def add_entry(self, entry: LedgerEntry) -> int:
        """Add an entry and return its position."""
        at = len(self.entries)
        self.entries.append(entry)
        self._of_owner.setdefault(entry.owner, []).append(at)
        self._of_release.setdefault(entry.release_id, []).append(at)
        self._streams[entry.stream] = entry.release_id
        return at

    def check(self, new: LedgerEntry) -> None:
        """Check that streams, mechanisms and relation match earlier entries."""
        shared = self._streams.get(new.stream, new.release_id)
        if shared != new.release_id:
            raise InvalidArgumentError(
                f"noise stream: must belong to one release, got {new.stream} for "
                f"{new.release_id} after {shared}"
            )
        # A release's entries agree in stream and noise, so its first stands for all.
        first_at = self._of_release.get(new.release_id, ())[:1]
        owned = self.entries_of_owner(new.owner)
        prior = [self.entries[at] for at in first_at]
        prior += [old for old in owned if old.release_id == new.release_id]
        for old in prior:
            if (
                old.stream != new.stream
                or _noise_parameters(old.mechanism) != _noise_parameters(new.mechanism)
                or (old.owner == new.owner and old.mechanism != new.mechanism)
            ):
                raise InvalidArgumentError(
                    f"mechanism: must be the one recorded for release {old.release_id}"
                    f", {old.mechanism}, got {new.mechanism}"
                )
        first = next(iter(owned), new).mechanism.adjacency
        if first != new.mechanism.adjacency:
            raise AdjacencyMismatchError(
                f"cannot charge {new.owner} a {new.mechanism.adjacency!r} release "
                f"after a {first!r} one; derive both sensitivities for the same "
                "neighbouring relation first"
            )


Reservations = dict[tuple[str, str, tuple[str, ...]], int]
"""The positions of unsettled entries, by release, owner and observers."""

_PARSED: deque[tuple[list[bytes], EntryIndex, Reservations]] = deque(maxlen=4)
"""The latest results: each commit reads the lines of all earlier ones again."""


def parse_ledger_lines(lines: Sequence[bytes], name: str) -> EntryIndex:
    """Verify the hash chain of ledger lines and rebuild their entries."""
    lines = list(lines)
    beginnings = (x for x in tuple(_PARSED) if x[0] == lines[: len(x[0])])
    known, book, places = max(
        beginnings, key=lambda x: len(x[0]), default=([], EntryIndex(), {})
    )
    book, places = book.copy(), dict(places)
    prev = sha256(known[-1]).hexdigest() if known else START
    for seq, line in enumerate(lines[len(known) :], start=len(known)):
        place = f"{name} line {seq + 1}"
        entry = decode_entry(line, seq, prev, place)
        prev = sha256(line).hexdigest()
        key = (entry.release_id, entry.owner, entry.observers)
        if entry.state == "reserved":
            try:
                book.check(entry)
            except (InvalidArgumentError, AdjacencyMismatchError) as error:
                raise LedgerFormatError(f"{place}: {error}") from error
            places[key] = book.add_entry(entry)
            continue
        at = places.pop(key, -1)
        settled = replace(entry, seq=book.entries[at].seq) if at >= 0 else None
        if settled is None or book.entries[at] != replace(
            settled,
            state="reserved",
            noise_drawn=True,
            note="",
            status=book.entries[at].status,
        ):
            raise LedgerFormatError(
                f"{place}: must settle an earlier reservation, got "
                f"{entry.state} of {entry.release_id} without one"
            )
        book.entries[at] = settled
    if len(lines) > len(known):
        _PARSED.append((lines, book.copy(), places))
    return book


def check_chain_contains_head(
    lines: Sequence[bytes], head: tuple[int, str], name: str
) -> None:
    """Check that the chain contains a previously recorded head."""
    seq, digest = head
    if (seq, digest) == (-1, START):
        return
    found = sha256(lines[seq]).hexdigest() if 0 <= seq < len(lines) else "none"
    if found != digest:
        raise LedgerCorruptError(
            f"{name}: line {seq + 1} must have the recorded SHA-256 "
            f"{str(digest)[:8]}…, got {found[:8]} among {len(lines)} lines; entries "
            "were removed or replaced, restore the file from a copy"
        )


def _noise_parameters(mechanism: Mechanism) -> object:
    """Return the noise parameters that all owners of one release must share."""
    if isinstance(mechanism, SampledGaussianMechanism):
        return mechanism
    return type(mechanism), mechanism.noise_std
