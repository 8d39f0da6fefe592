"""Validation, formatting and merging of forget requests."""
