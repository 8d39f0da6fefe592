"""The solver of ``fast-retrain`` that takes a few large steps on summed gradients."""
