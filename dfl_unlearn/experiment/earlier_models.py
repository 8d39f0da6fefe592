"""A user's model as the earlier release that began a sweep treated it."""

from typing import Any

from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.models.column_targets import with_column_targets
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.simulation.folder.earlier_models import with_rules_of_0_3
from dfl_unlearn.unlearning.algorithm_release import (
    VERSION_0_4,
    VERSION_0_5,
    VERSION_0_6,
    active_release,
    uses_algorithms_of_0_3,
)


def with_rules_of_the_release(given: Any, data: PeerData) -> Any:
    """Return a module or a model for a further case of the active release's sweep."""
    if uses_algorithms_of_0_3():  # a case of a sweep that passed flat targets
        given = with_rules_of_0_3(with_column_targets(given, ()), data)
    if active_release() <= VERSION_0_6 and isinstance(given, FlatModel):
        given = given.with_accuracy_of_0_6()
    if active_release() <= VERSION_0_5 and isinstance(given, FlatModel):
        given = given.with_inputs_of_0_5()
    elif active_release() <= VERSION_0_6 and isinstance(given, FlatModel):
        given = given.with_inputs_of_0_6()
    if active_release() <= VERSION_0_4 and isinstance(given, FlatModel):
        given = given.without_stored_start().with_whole_batches()
    return given
