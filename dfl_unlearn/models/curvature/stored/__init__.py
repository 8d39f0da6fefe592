"""Curvature as sums over samples, from which a forget set can be subtracted later."""
