"""HTML reports of runs, sweeps and Flower apps, with their interactive figures."""
