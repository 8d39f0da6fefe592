"""The algorithms of version 0.1.0 that no setting restores."""

from collections.abc import Mapping
from typing import Any

from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.errors import ReplayDivergedError
from dfl_unlearn.unlearning.protocol_json import protocol_of


def is_retired(form: Mapping[str, Any], release: int, *, strongly_convex: bool) -> bool:
    """Return whether a release ran a protocol by an algorithm that new runs lack.

    No setting restores these. A run of release 1 itself keeps that of ``rr-du``.
    """
    if (release, form["use"]) not in ((1, "rr-du"), (2, "newton-fisher")):
        return False
    known: Any = protocol_of(form)
    if release == 2:  # its steps on a neural network had another damping rule
        return bool(known.steps_are_open and not (strongly_convex or known.convex_head))
    capped = known.residual_cap is not None or known.release_noise_std == 0
    other = known.calibration == "lamri_view" or known.certify == "transcript"
    return known.public_radius is not None and not (capped or other)  # it used no ball


def check_not_retired(form: Mapping[str, Any], run: TrainedRun, where: object) -> None:
    """Refuse to repeat an attempt of version 0.1.0 by another algorithm."""
    convex = run.model.convex and run.model.l2 > 0
    if run.keyed and is_retired(form, 2, strongly_convex=convex):
        raise ReplayDivergedError(
            f"{where}: must be repeated by the algorithm that made it, got "
            f"{form['use']} of version 0.1.0, whose steps on this model no longer "
            "exist; use that version, or for an interrupted attempt another request_id"
        )
