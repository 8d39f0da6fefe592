"""What is left of a stored protocol that no registered class accepts."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NoReturn

from dfl_unlearn.errors import RefusedError


@dataclass(frozen=True)
class StoredProtocol:
    """The name and options of a stored outcome's protocol, which cannot be run.

    It takes the place of a protocol whose class is not imported, or no longer has one
    of the stored options. The outcome's results are complete.

    Attributes:
        name: The name under which the protocol was registered.
        options: Its options, as they were stored.
        reason: Why no class accepts them.

    Example:
        >>> from dfl_unlearn import StoredProtocol
        >>> StoredProtocol("my-protocol", {"steps": 3}).options["steps"]
        3
    """

    name: str
    options: Mapping[str, Any]
    reason: str = field(default="", compare=False, repr=False)

    @property
    def label(self) -> str:
        """The name shown in tables, as ``AtPeer`` words it if there is a method."""
        method, reentry = self.options.get("method"), self.options.get("reentry")
        if self.name != "at-peer" or not isinstance(method, Mapping):
            return self.name
        label = f"{self.name}.{method.get('use')}"
        return label if reentry in (None, "requester") else f"{label}.{reentry}"

    def unlearn(self, *_: object) -> NoReturn:
        """Refuse to run."""
        raise RefusedError(
            f"protocol: must be one that this version can run, got the stored "
            f"{self.label} ({self.reason}); import its class if it is yours, or pass a "
            "protocol with present options"
        )
