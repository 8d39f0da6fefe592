"""Signs that training was stopped before it had converged, in words."""

import numpy as np

from dfl_unlearn.engine.rounds.history import peer_scores
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.engine.scoring.estimate import ESTIMATED, POOL
from dfl_unlearn.engine.threads import limited_threads

POINTS = 0.015
"""Gain in accuracy that counts, if it is also more than two test rows."""
SHARE = 0.1
"""Share of an error or a loss whose fall counts."""


def clearly_better(run: TrainedRun, score: float, than: float) -> bool:
    """Tell whether one test score, as the history has them, is well above another."""
    if run.score == "accuracy":
        return score - than > max(POINTS, 2.5 / max(len(run.data.test), 1))
    return score - than > SHARE * abs(than)


def unconverged(run: TrainedRun) -> str:
    """Return what shows that more training would change the test score, or ""."""
    history = run.history
    if history is None or not len(history.rounds) or run.carried_out:
        return ""
    scores, end = history.accuracy.mean(axis=1), int(history.rounds[-1])
    what = "test accuracy" if run.score == "accuracy" else "test error"
    # A smaller rate lifts the score at once; what counts is whether it goes on rising.
    fell = max((t for t, _ in run.config.local.lr_steps if t < end), default=0)
    earlier = np.flatnonzero(history.rounds <= max(0.75 * end, (fell + end) / 2))
    if len(earlier) and clearly_better(run, scores[-1], scores[earlier[-1]]):
        return (
            f"{what} went from {_shown(run, scores[earlier[-1]])} to "
            f"{_shown(run, scores[-1])} after round {history.rounds[earlier[-1]]} of "
            f"{end}"
        )
    if run.config.local_layers or run.model.mix_block is not None:
        return ""  # the mean of the parameters is not what these peers tend to
    with limited_threads(run.config.threads):
        mean = run.state.params.mean(dim=0, keepdim=True)
        estimated = ESTIMATED in run.info.get("arithmetic", {})
        rows = POOL if estimated else run.config.evaluate_rows
        together = float(peer_scores(run.model, mean, run.data, rows=rows)[0])
    if clearly_better(run, together, scores[-1]):
        return (
            f"the peers still disagree, with a {what} of {_shown(run, scores[-1])} "
            f"where their average model has {_shown(run, together)}"
        )
    return ""


def _shown(run: TrainedRun, score: float) -> str:
    return f"{100 * score:.1f} %" if run.score == "accuracy" else f"{-score:.3g}"
