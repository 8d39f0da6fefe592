"""Unlearning baselines from the literature, with the same interface as protocols."""
