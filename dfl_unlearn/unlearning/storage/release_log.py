"""Durable log of an attempt's releases, written before they are sent."""

from contextlib import nullcontext

from torch import Tensor

from dfl_unlearn._core.files.checksummed_lines import ChecksummedLog
from dfl_unlearn.accounting.ledger.entries import LedgerEntry
from dfl_unlearn.accounting.ledger.release_log import fingerprint
from dfl_unlearn.errors import ReplayDivergedError, StoreCorruptError
from dfl_unlearn.simulation.folder.run_folder import RunFolder

RELEASES = "releases.jsonl"
RELEASED = "released-*.safetensors"


class FolderOutbox:
    """Store releases in an attempt's directory, readable only by the owner.

    ``releases.jsonl`` holds the SHA-256 of each release. A value with secure noise
    cannot be regenerated, so it is also stored in ``released-<n>.safetensors``. Both
    are durable before the value is returned, and hence before it is sent.
    """

    def __init__(self, folder: RunFolder, rel: str, *, read_only: bool = False) -> None:
        """Open the log; with ``read_only``, only compare against existing entries."""
        self._folder, self._rel, self._read_only = folder, rel, read_only
        place = folder.path(f"{rel}/{RELEASES}")
        self._notes = ChecksummedLog(place, nullcontext, private=True)
        self._known = {row["release"]: row for row in self._notes.records()}

    def kept(self, entry: LedgerEntry) -> Tensor | None:
        """Return the stored noised value of a release, or None."""
        note = self._known.get(entry.release_id)
        if note is None or note["file"] is None:
            return None
        value = self._folder.read_tensors(f"{self._rel}/{note['file']}")["value"]
        if fingerprint(value) != note["sha256"]:
            raise StoreCorruptError(
                f"{self._folder.path(self._rel)}/{note['file']}: must be the value "
                f"released as {entry.release_id}, got another; the file was changed"
            )
        return value

    def keep(self, entry: LedgerEntry, value: Tensor) -> None:
        """Record a noised value; it is durable when this returns."""
        digest, note = fingerprint(value), self._known.get(entry.release_id)
        if note is not None:
            if note["sha256"] != digest:
                raise ReplayDivergedError(
                    f"{self._folder.path(self._rel)}: release {entry.release_id} must "
                    f"have the previously recorded bytes {note['sha256'][:16]}..., "
                    f"got {digest[:16]}...; nothing was sent: use the versions that "
                    "started it, or repeat the request under another request_id"
                )
            return
        if self._read_only:
            return
        file = None
        if entry.noise_mode == "secure":
            file = RELEASED.replace("*", str(len(self._known)))
            self._folder.write_tensors(f"{self._rel}/{file}", {"value": value})
        row = {"release": entry.release_id, "sha256": digest, "file": file}
        self._notes.append(row, durable=True)
        self._known[entry.release_id] = row
