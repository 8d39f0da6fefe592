"""Unlearning protocols for a network of peers, and their baselines."""
