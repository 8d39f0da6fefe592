"""Influence of one peer's data on the models of all peers."""
