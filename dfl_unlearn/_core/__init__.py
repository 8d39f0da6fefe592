"""Utilities that every package may use: validation, names, statistics and files."""
