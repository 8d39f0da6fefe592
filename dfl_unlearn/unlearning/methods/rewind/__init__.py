"""Rewind-to-delete (R2D): return to a checkpoint and retrain on the retain set."""
