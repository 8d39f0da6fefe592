"""The number under which this release stores its work."""

RELEASE = 10
"""Releases 1 and 2 are both called 0.1.0; from 3, which is 0.2.0, each adds 0.1."""
