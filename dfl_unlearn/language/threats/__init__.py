"""Malicious forget requests, relearning attacks, and defences against them."""
