"""Utilities shared by all packages: validation, naming, settings and statistics."""
