"""Recognition of layer structures, and their constants and smoothness."""
