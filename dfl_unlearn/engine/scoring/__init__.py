"""Predictions and test scores of all peers at once."""
