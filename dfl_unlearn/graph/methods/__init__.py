"""Unlearning methods for graph neural networks, one per file."""
