"""Hard limits on the size of a run.

The limits reject a typo or a malicious file before memory is allocated. Memory use is
estimated separately, before training, and compared with the free memory.
"""

from typing import NamedTuple

from dfl_unlearn.errors import ResourceError


class ResourceLimit(NamedTuple):
    """The largest allowed value of a quantity, with a remedy for the error message."""

    name: str
    most: int
    remedy: str


MAX_ROUNDS = 10_000_000  # for training or recovery; more raises an error

PEERS = ResourceLimit("peers", 100_000, "use a smaller or sparser network")
EDGES = ResourceLimit("edges", 5_000_000, "use a smaller or sparser network")
PARAMETERS = ResourceLimit("parameters", 500_000_000, "use a smaller model")
REPLICAS = ResourceLimit("replicas", 1_000_000, "request fewer")
MESSAGES = ResourceLimit(
    "messages in flight", 1_000_000, "use dissemination='tree' or fewer edges"
)
LOAD_BYTES = ResourceLimit("bytes of arrays", 4 * 2**30, "use fewer or smaller ones")
DENSE_PEERS = ResourceLimit(
    "peers for a dense N x N matrix", 2000, "use a smaller network or a sparse method"
)


def check_limit(cap: ResourceLimit, value: float, where: str) -> None:
    """Raise ``ResourceError`` if a value exceeds a limit."""
    if not value <= cap.most:
        raise ResourceError(
            f"{where}: must have at most {cap.most} {cap.name}, got {value:.0f}; "
            f"{cap.remedy}"
        )
