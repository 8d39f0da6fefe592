"""Graph neural networks, from linear models to graph attention."""
