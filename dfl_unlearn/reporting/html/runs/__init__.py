"""Sections of a run's HTML report."""
