"""Variants of the ``loop`` kernel that replace selected torch calls."""
