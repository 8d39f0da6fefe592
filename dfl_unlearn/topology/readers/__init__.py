"""Readers for third-party graph files and objects."""
