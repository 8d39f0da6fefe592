"""The keys of a run's manifest, and its writer; see ``contributing/formats.md``."""

from collections.abc import Mapping
from typing import Any

from dfl_unlearn.migrations.release import RELEASE
from dfl_unlearn.simulation.folder.run_folder import RunFolder

NEXT = "next"
JOINS = "joins"
"""Key of the peers that joined; ``topology`` and ``data`` describe the others."""
RETAINED = "retained"
"""Key in a data entry whose fingerprint covers only the retain set."""
STATISTICS = "statistics"
"""Key in a data entry with the means and deviations of a table's columns."""
RESCALED = "rescaled"
"""``STATISTICS`` of a committed request that has changed the means or deviations."""
DEFAULTS = "defaults"
"""Key in a data entry with the options of a built-in dataset that its recipe omits."""
INPUTS = "inputs"
"""Key in a data entry that describes a sample's inputs, if there are several."""
COUNTED = "labels_counted"
"""Key in a ``RETAINED`` entry whose layout has source positions and checksums."""
RULES = "rules"
"""Key of the rules by which a run's model differs from a new one; see ``Rule``."""
COLUMN = "column_targets"
"""Key of a run whose loss or metric receives its targets as a column."""
NO_CLASS_SCORES = "no_class_scores"
"""Marks a run on class labels whose history holds the model's loss or metric."""
GRAPH = "graph"
"""Key of what was removed from a GNN's graph, and of the remaining graph's hash."""
CONTENTS = "contents"
"""Key in a data entry with the digest of the graph or texts that the model holds."""
PROMPT = "prompt"
"""Key of the digest of the tokens that a language model puts around a question."""
ERASED, ERASING = "erased", "erasing"
"""Keys of the number of erased requests, and of the personal state's former digest."""
ERASED_STATE = "erased_state"
"""Key of the digest of the models at the last erasure that followed a commit."""


def write_manifest(folder: RunFolder, manifest: Mapping[str, Any]) -> None:
    """Write a run's manifest."""
    folder.write_json("manifest.json", {**manifest, "format": RELEASE})
