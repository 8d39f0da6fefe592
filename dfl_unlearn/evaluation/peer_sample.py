"""The peers and samples behind the displayed scores of a large network."""

from collections.abc import Iterator, Sequence

import numpy as np

from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.data.subsampled_test_set import num_test_samples_used
from dfl_unlearn.engine.blas_threads import limited_threads
from dfl_unlearn.engine.rounds.evaluation_and_run_digest import peer_scores
from dfl_unlearn.engine.run_device import on_run_device
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.contracts import Outcome

RETAIN_ROWS = 10_000
"""Maximum number of retain samples evaluated; more are subsampled evenly."""
MOST_UNSAMPLED = 128
"""The largest network in which every peer is evaluated, whatever that costs."""
SAMPLED_METRICS = frozenset(
    {"agreement", "prediction-kl", "relative-gap", "rounds-to-recover"}
    | {
        f"{x}-{y}"
        for x in ("test", "retain")
        for y in ("accuracy", "mse", "loss", "metric")
    }
)
"""The metrics of utility. Those of forgetting could miss a few peers near an owner."""

_MOST_WORK = 2_000_000_000  # peers * samples * parameters
_OVERHEAD = 2_000  # scoring a prediction costs as much as this many parameters
_LEAST_PEERS = 32
_RANKING_ROWS = 256  # test samples that rank the peers of a run without current scores


def peers_to_display(run: TrainedRun, outcomes: Sequence[Outcome]) -> tuple[int, ...]:
    """Return a stratified sample of the remaining peers; () if all are affordable."""
    data = run.data
    if data.n <= MOST_UNSAMPLED or not outcomes or run.personal or not len(data.test):
        return ()
    remaining = np.arange(data.n)
    for outcome in outcomes:
        if outcome.personal or outcome.request.about_graph:
            return ()  # such peers do not stand for each other
        members = np.setdiff1d(outcome.topology.members, outcome.departed)
        remaining = np.intersect1d(remaining, members)
    sizes = len(data.test), min(len(data.store), RETAIN_ROWS)
    samples = sum(num_test_samples_used(size, data.n) for size in sizes)
    count = max(_LEAST_PEERS, _MOST_WORK // (samples * (run.model.size + _OVERHEAD)))
    if count >= len(remaining):
        return ()
    # Peers differ after a request much as they did in training. The middle peer of each
    # quantile of that score therefore gives a far better mean than random peers would.
    if run.history is not None and run.history_is_current:
        scores = run.history.final.accuracy[-1]
    else:
        with limited_threads(run.config.threads), on_run_device(run.config):
            scores = peer_scores(run.model, run.state.params, data, rows=_RANKING_ROWS)
    ranked = remaining[np.argsort(scores[remaining], kind="stable")]
    middles = (2 * np.arange(count) + 1) * len(ranked) // (2 * count)
    return tuple(sorted(ranked[middles].tolist()))


def peer_sample_note(
    run: TrainedRun, peers: Sequence[int], named: Sequence[str]
) -> str:
    """Return the sentence that says which scores come from these peers."""
    complete = ["scores of forgetting", *sorted(SAMPLED_METRICS.intersection(named))]
    return (
        f"Test and retain scores come from {len(peers):,} of {run.data.n:,} peers; "
        f"{' and '.join(complete)} cover all."
    )


def sample_notes(
    run: TrainedRun,
    request: ResolvedRequest,
    peers: Sequence[int],
    named: Sequence[str],
) -> Iterator[str]:
    """Yield a sentence on the sample of peers, and one on the samples of the sets."""
    data = run.data
    if peers:
        yield peer_sample_note(run, peers, named)
    retained = int(data.retained.sum()) - request.size(data)
    sets = ("test", len(data.test), len(data.test)), ("retained", RETAIN_ROWS, retained)
    parts = [
        f"{used:,} of {total:,} {name} samples"
        for name, most, total in sets
        if (used := num_test_samples_used(most, data.n)) < total
    ]
    if parts:
        yield f"Each peer is scored on {' and '.join(parts)}."
