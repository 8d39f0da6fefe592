"""Unlearning steps for graph neural networks, with their noise and certificates."""
