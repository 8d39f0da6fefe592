"""Graph runs up to 0.8.0, which store their nodes' owners only after a commit."""

from collections.abc import Mapping
from typing import Any


def unstored_owners_remedy(manifest: Mapping[str, Any]) -> str:
    """Return how to supply the owners of a run that lacks them."""
    version = manifest["versions"].get("networkx", "in the version of its training")
    return (
        "This run does not store the owners of its nodes, and other NetworkX versions "
        f"assign others. Save partition_graph(...).owner under NetworkX {version}, and "
        "pass it as in peers_of(GraphParts(graph=graph, owner=owner, peers=peers))"
    )
