"""The settings that methods had in a network, for the sweeps of earlier releases."""

from typing import Any

from dfl_unlearn.unlearning.algorithm_release import VERSION_0_6, active_release
from dfl_unlearn.unlearning.methods.manif_smc import ManifSmc
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer

_MANIF_OF_0_6 = {
    "network_steps": 40,
    "network_settings": {
        "neighbours_by": "input",
        "w_steps": 1,
        "optimizer": LocalOptimizer(kind="adam", learning_rate=0.005),
        "epochs": 100,
    },
    "takes_means": False,
}


def declared_for_networks(method: object, name: str, default: Any) -> Any:
    """Return what a method declares for networks, as of the release of a sweep."""
    value = getattr(method, name, default)
    is_inherited = isinstance(method, ManifSmc) and value is getattr(ManifSmc, name)
    if is_inherited and active_release() <= VERSION_0_6:
        return _MANIF_OF_0_6[name]
    return value
