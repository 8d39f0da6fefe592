"""Sections of a sweep's HTML report."""
