"""Low-level storage: run folders of arrays, JSON and text, and tables of metrics."""
