"""Protocols and methods that remove a forget set from trained models."""
