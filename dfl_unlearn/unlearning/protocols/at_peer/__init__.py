"""The ``at-peer`` protocol: run a single-model method at the data's owners."""

from dfl_unlearn._moved import forward_moved_names

forward_moved_names(__name__)
