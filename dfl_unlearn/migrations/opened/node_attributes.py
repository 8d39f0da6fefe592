"""The node attributes of a run up to format 11, whose manifest does not list them."""

from contextlib import suppress
from typing import Any

from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.topology.readers.graphml_gexf import read_graphml


def attributes_in_graphml(folder: RunFolder) -> dict[str, dict[str, Any]]:
    """Return the values of each attribute by peer; none if the file is unreadable."""
    found: dict[str, dict[str, Any]] = {}
    with suppress(DflUnlearnError, OSError):  # the run itself does not need the file
        file = folder.path("topology.graphml")
        for peer, attributes in read_graphml(
            file.read_bytes(), file.name
        ).nodes.items():
            for name in attributes.keys() - {"label"}:
                found.setdefault(name, {})[peer] = attributes[name]
    return found
