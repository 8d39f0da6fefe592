"""Reuse of identical trainings across run folders."""
