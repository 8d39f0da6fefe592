"""``simulate``, ``resume``, checkpoints and the run folder."""
