"""Models as pure functions of one flat parameter vector."""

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
