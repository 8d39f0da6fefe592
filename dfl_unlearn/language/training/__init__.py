"""Losses and the shared training loop of the language unlearning methods."""
