"""Read-only views of runs, sweeps and Flower apps, used by plots and reports."""
