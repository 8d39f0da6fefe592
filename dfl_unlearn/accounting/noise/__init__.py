"""Noisy releases: clipping, secure sampling and recording in the ledger."""
