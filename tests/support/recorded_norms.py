"""Training records with chosen gradient norms."""

from dataclasses import replace

import numpy as np


def with_norms(record, norms):
    """Return a record in which every peer's gradients have these norms, ``(T,)``."""
    peers = len(record.dynamics.scale)
    return replace(record, gradient_norms=np.tile(np.asarray(norms)[:, None], peers))
