"""File I/O that is robust to crashes, corruption and limited file systems."""
