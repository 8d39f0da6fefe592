"""Frozen feature extractors: loading, training-data provenance and caching."""
