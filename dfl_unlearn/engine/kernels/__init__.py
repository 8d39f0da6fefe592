"""Kernels: implementations of the local steps of a chunk of peers."""
