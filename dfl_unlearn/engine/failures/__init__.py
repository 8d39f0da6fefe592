"""Simulated network faults and Byzantine peers, determined by the seed."""
