"""Test scores of all peers at once: exact, or estimated in large networks."""
