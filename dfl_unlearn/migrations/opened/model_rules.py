"""The rules of a manifest that really apply to its model.

Releases 5 to 9 marked a run as corrected only if the correction affected it. An
unmarked run is older only if its module or settings would have got the mark.
"""

from collections.abc import Collection

from torch import nn

from dfl_unlearn.data.float_labels import distinct_integer_targets, original_label_range
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.migrations.manifests import MODULES_OF_0_3
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.modules.adapters import adapters_need_config
from dfl_unlearn.models.modules.rules import Rule
from dfl_unlearn.models.modules.running_statistics import layers_with_unused_statistics


def rules_in_effect(
    rules: Collection[Rule], model: object, data: PeerData
) -> set[Rule]:
    """Drop the rules of 0.3.0 if they cannot affect a module on these data."""
    if "unused-statistics" not in rules:  # which no other release had
        return set(rules)
    module = next(model.modules())[1] if isinstance(model, FlatModel) else model
    is_affected = isinstance(module, nn.Module) and (
        original_label_range(data)
        or distinct_integer_targets(data)
        or adapters_need_config(module)
        or layers_with_unused_statistics(module)
    )
    return {rule for rule in rules if is_affected or rule not in MODULES_OF_0_3}
