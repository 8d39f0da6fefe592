"""Frozen extractors: where they come from, what they saw, and their features kept."""
