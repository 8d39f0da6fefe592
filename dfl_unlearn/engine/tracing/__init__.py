"""Influence between peers, computed by replaying and differentiating training."""
