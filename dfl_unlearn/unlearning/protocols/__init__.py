"""Unlearning protocols, one per module, discovered by their registry."""
