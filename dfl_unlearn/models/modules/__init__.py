"""Validation and adaptation of user-supplied torch modules."""
