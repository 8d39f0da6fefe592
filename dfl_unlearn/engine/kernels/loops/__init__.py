"""The kernel ``loop`` with some of the calls that a module makes exchanged."""
