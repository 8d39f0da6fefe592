"""Read-only views of finished runs and sweeps, used by plots and reports."""
