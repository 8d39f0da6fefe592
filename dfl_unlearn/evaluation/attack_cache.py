"""Results of fitted attacks, kept in memory so that equal inputs are fitted once.

Peers that hold the same model give an attack the same features, and so do the original
and retrained models that all protocols and sweep cases share. The key is a digest of
everything that the fit reads, so a result never depends on what was evaluated earlier.
"""

from collections import OrderedDict
from collections.abc import Callable
from hashlib import sha256
from threading import Lock
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

Floats = NDArray[np.float64]

_ENTRY_BYTES = 512  # the key and the objects around an array


class AttackCache:
    """Arrays by the digest of their inputs; the least recently used are dropped."""

    def __init__(self, limit: int) -> None:
        """Create an empty cache of ``limit`` bytes."""
        self._limit, self._used, self._lock = limit, 0, Lock()
        self._results: OrderedDict[bytes, Floats] = OrderedDict()

    def get(
        self, attack: str, fit: Callable[..., Floats | float], *inputs: NDArray[Any]
    ) -> Floats:
        """Return ``fit(*inputs)``, read-only; ``attack`` names all else it reads."""
        forms = [(x.dtype.str, x.shape) for x in inputs]
        digest = sha256(repr((attack, torch.get_num_threads(), forms)).encode())
        for array in inputs:
            digest.update(array.tobytes())
        key = digest.digest()
        with self._lock:
            if key in self._results:
                self._results.move_to_end(key)
                return self._results[key]
        result = np.array(fit(*inputs), dtype=np.float64)
        result.flags.writeable = False
        with self._lock:
            if self._results.setdefault(key, result) is result:
                self._used += result.nbytes + _ENTRY_BYTES
            while self._used > self._limit:
                self._used -= self._results.popitem(last=False)[1].nbytes + _ENTRY_BYTES
        return result

    def clear(self) -> None:
        """Drop all results."""
        with self._lock:
            self._results.clear()
            self._used = 0


fitted_attacks = AttackCache(2**26)
