"""Durable log of an attempt's releases, written before they are sent."""

from contextlib import nullcontext
from typing import Any

from torch import Tensor

from dfl_unlearn._core.files.checksummed_lines import ChecksummedLog
from dfl_unlearn.accounting.ledger.entries import LedgerEntry
from dfl_unlearn.accounting.ledger.release_log import fingerprint
from dfl_unlearn.errors import ReplayDivergedError, StoreCorruptError
from dfl_unlearn.simulation.folder.cross_platform_tolerance import (
    TOLERANCE,
    relative_distance,
    report_tolerance,
)
from dfl_unlearn.simulation.folder.run_folder import RunFolder

RELEASES = "releases.jsonl"
RELEASED = "released-*.safetensors"


class FolderOutbox:
    """Store releases in an attempt's directory, readable only by the owner.

    ``releases.jsonl`` holds the SHA-256 of each release, and the value is stored in
    ``released-<n>.safetensors``. Both are durable before the value is returned, and
    hence before it is sent.
    """

    def __init__(
        self,
        folder: RunFolder,
        rel: str,
        *,
        read_only: bool = False,
        bitwise: bool = True,
    ) -> None:
        """Open the log; with ``read_only``, only compare against existing entries.

        ``bitwise`` is False if another platform may have computed those entries.
        """
        self._folder, self._rel, self._read_only = folder, rel, read_only
        self._bitwise = bitwise
        place = folder.path(f"{rel}/{RELEASES}")
        self._notes = ChecksummedLog(place, nullcontext, private=True)
        self._known = {row["release"]: row for row in self._notes.records()}
        self._repeated: list[FolderOutbox] | None = None

    def kept(self, entry: LedgerEntry) -> Tensor | None:
        """Return the stored noised value of a release, or None.

        A value with simulated noise may be missing, because a commit removes those that
        its certificate does not cover.
        """
        note = self._known.get(entry.release_id)
        if note is None or note["file"] is None:
            return None
        rel = f"{self._rel}/{note['file']}"
        if entry.noise_mode == "simulated" and not self._folder.path(rel).exists():
            return None
        value = self._folder.read_tensors(rel)["value"]
        if fingerprint(value) != note["sha256"]:
            raise StoreCorruptError(
                f"{self._folder.path(self._rel)}/{note['file']}: must be the value "
                f"released as {entry.release_id}, got another; the file was changed"
            )
        return value

    def keep(self, entry: LedgerEntry, value: Tensor) -> Tensor:
        """Record a noised value durably, and return the value to send."""
        note = self._known.get(entry.release_id)
        if note is None:
            value = self._as_first_released(entry, value)
        elif note["sha256"] == fingerprint(value):
            return value
        else:
            stored = None if self._bitwise else self.kept(entry)
            self._check_rounding_only(entry, value, stored, note)
            report_tolerance(self._folder.root)
            if stored is not None:
                return stored.to(value)
        if not self._read_only:
            self._write(entry, value)
        return value

    def simulated_files(self, entries: tuple[LedgerEntry, ...]) -> list[str]:
        """Return the paths of those releases' values whose noise can be regenerated."""
        names = {e.release_id for e in entries if e.noise_mode == "simulated"}
        files = (row["file"] for name, row in self._known.items() if name in names)
        return [f"{self._rel}/{file}" for file in files if file is not None]

    def _check_rounding_only(
        self,
        entry: LedgerEntry,
        value: Tensor,
        stored: Tensor | None,
        note: dict[str, Any],
    ) -> None:
        """Raise unless another platform explains why a release has other bytes."""
        if self._bitwise:
            wrong = (
                f"have the previously recorded bytes {note['sha256'][:16]}..., got "
                f"{fingerprint(value)[:16]}..."
            )
        elif stored is None or (off := relative_distance(value, stored)) <= TOLERANCE:
            return
        else:
            wrong = (
                f"be within {TOLERANCE:g} of the stored value, relative to its norm, "
                f"got {off:.3g}"
            )
        raise ReplayDivergedError(
            f"{self._folder.path(self._rel)}: release {entry.release_id} must {wrong}; "
            "nothing was sent: use the versions that started it, or repeat the request "
            "under another request_id"
        )

    def _as_first_released(self, entry: LedgerEntry, value: Tensor) -> Tensor:
        """Return an earlier attempt's value of this release, if only rounding differs.

        A repeated attempt has the same noise, so on another platform it would otherwise
        publish a second version of the release.
        """
        if not entry.key or entry.noise_mode == "secure":
            return value
        if self._repeated is None:
            name = self._rel.rpartition("/")[2]
            places = self._folder.path("outcomes").glob(f"{entry.request_id}.*")
            self._repeated = [
                FolderOutbox(self._folder, f"outcomes/{place.name}", read_only=True)
                for place in sorted(places)
                if place.name != name and (place / RELEASES).is_file()
            ]
        for prior in self._repeated:
            stored = prior.kept(entry)
            if stored is not None and relative_distance(value, stored) <= TOLERANCE:
                return stored.to(value)
        return value

    def _write(self, entry: LedgerEntry, value: Tensor) -> None:
        releases = [*self._known, entry.release_id]
        file = RELEASED.replace("*", str(releases.index(entry.release_id)))
        row = {"release": entry.release_id, "sha256": fingerprint(value), "file": file}
        self._folder.write_tensors(f"{self._rel}/{file}", {"value": value})
        self._notes.append(row, durable=True)
        self._known[entry.release_id] = row
