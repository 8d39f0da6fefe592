"""Data behind each figure, rendered by ``plots`` (Matplotlib) and ``html`` (plotly).

Values, names and certificate statuses are determined here. A renderer chooses colours,
markers and ticks, may subsample long curves, and must escape every name, since names
are user-supplied.
"""
