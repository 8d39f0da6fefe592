"""Evaluation of unlearning: metrics of the original, unlearned and retrained model."""
