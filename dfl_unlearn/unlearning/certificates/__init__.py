"""Assumptions, distance bounds and noise modes shared by several certificates."""
