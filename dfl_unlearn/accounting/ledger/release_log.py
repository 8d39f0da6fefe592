"""Write-ahead record of releases, so that a crash never causes a second release.

An interrupted attempt is executed again with the same keys. Noise from the operating
system cannot be reproduced, and another processor rounds the value under simulated
noise differently, so the noisy value itself is stored and sent again.
"""

from hashlib import sha256
from typing import Protocol

from torch import Tensor

from dfl_unlearn._core.arrays import raw_bytes
from dfl_unlearn.accounting.ledger.entries import LedgerEntry


class Outbox(Protocol):
    """Durable store of releases, including those of an interrupted attempt."""

    def kept(self, entry: LedgerEntry) -> Tensor | None:
        """Return the stored noisy value of a release, or None."""
        ...

    def keep(self, entry: LedgerEntry, value: Tensor) -> Tensor:
        """Record a noisy value durably, and return the one to send.

        That is the recorded value if the release has one.

        Raises:
            ReplayDivergedError: If the recorded value differs by more than rounding on
                another platform explains.
        """
        ...


def fingerprint(value: Tensor) -> str:
    """Return the SHA-256 of a value's little-endian bytes, type and shape included."""
    kind = str(value.dtype).removeprefix("torch.")
    digest = sha256(f"{kind}{tuple(value.shape)}".encode())
    digest.update(raw_bytes(value))
    return digest.hexdigest()
