"""The samplers with which an attempt of version 0.5.0 is replayed."""

from typing import Any

from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.folder.run_io import read_manifest
from dfl_unlearn.unlearning.algorithm_release import VERSION_0_5
from dfl_unlearn.unlearning.chosen_options import choose_options, with_options
from dfl_unlearn.unlearning.protocol_json import protocol_of
from dfl_unlearn.unlearning.storage.attempt_folders import (
    ALGORITHMS,
    ATTEMPT,
    OutcomeFolder,
)


def possible_options(
    run: TrainedRun, place: RunFolder, at: str
) -> list[dict[str, Any]]:
    """Return the options that an attempt may have chosen, the likeliest first.

    Version 0.5.0 did not store a token's sampler. It took ``per_peer`` if training used
    the compiled kernel, unless the attempt's machine lacked a compiler.
    """
    attempt = place.read_json(f"{at}/{ATTEMPT}")
    protocol = protocol_of(attempt["protocol"])
    stored = OutcomeFolder(place, at).chosen_options(protocol)
    if attempt.get(ALGORITHMS) != VERSION_0_5 or "sampler" in stored:
        return [stored]
    if choose_options(with_options(protocol, stored), run).get("sampler") != "per_peer":
        return [stored]
    kernel = read_manifest(place)["info"].get("arithmetic", {}).get("kernel")
    samplers = ["per_hop", "per_peer"]
    if kernel == "compiled" and not run.model.coupling:
        samplers.reverse()
    return [stored | {"sampler": sampler} for sampler in samplers]
