"""Parallel training on Ray worker processes."""
