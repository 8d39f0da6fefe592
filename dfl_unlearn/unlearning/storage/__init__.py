"""Attempts and outcomes on disk: saving, resuming, committing and replaying."""
