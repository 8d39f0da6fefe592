"""Methods that move representations or decision boundaries."""
