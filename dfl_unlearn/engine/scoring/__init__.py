"""Test scores of all peers at once: counted, or estimated in large networks."""
