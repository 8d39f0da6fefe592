"""Steps for stored work that need data, a model or a run.

Only the readers of stored work call them. A step may import from any package, but not
from a module that leads back to its caller.
"""
