"""Reading of user-supplied arrays: model states or data.

The reader is implemented in a lower layer, since datasets use it too; this module is
its public location.
"""

from dfl_unlearn._files.array_file import read_arrays

__all__ = ["read_arrays"]
