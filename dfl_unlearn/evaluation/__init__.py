"""Metrics, their tables, membership inference attacks and privacy audits."""
