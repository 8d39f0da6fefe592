"""Unlearned and reference experiments for each kind of certificate."""
