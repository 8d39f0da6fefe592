"""Datasets of the peers, partitions and forget requests."""
