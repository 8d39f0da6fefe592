"""Metrics, their tables, benchmarks, membership inference and privacy audits."""
