"""Shared infrastructure of single-model unlearning methods."""
