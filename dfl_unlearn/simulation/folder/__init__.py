"""Storage of a run in a run folder, during and after training."""
