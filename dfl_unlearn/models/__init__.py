"""Models as functions of a flat parameter vector, and their curvature."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dfl_unlearn.models.linearize import linearized as linearized
else:

    def __getattr__(name):
        """Import ``linearized``, and with it torch, on first access."""
        if name != "linearized":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from dfl_unlearn.models.linearize import linearized

        return linearized
