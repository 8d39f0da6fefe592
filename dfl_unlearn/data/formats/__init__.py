"""Readers for external files, tables and datasets."""
