"""Steps for stored work that need data, a model or a run.

Only the readers of runs and studies call them. A step may import from any package, but
not from a module that leads back to its caller.
"""
