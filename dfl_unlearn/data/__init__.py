"""Datasets, their partition among peers, and forget requests."""
