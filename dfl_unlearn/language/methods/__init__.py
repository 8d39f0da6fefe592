"""Unlearning methods for language models, registered with the single-model methods."""
