"""Protocols for a network of peers: retraining, fine-tuning, corrections, baselines."""
