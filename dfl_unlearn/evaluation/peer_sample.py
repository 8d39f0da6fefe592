"""Which scores of a printed table come from a ``QuickSample``, and its notes."""

from collections.abc import Iterator, Sequence
from functools import reduce

import numpy as np

from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.data.subsampled_test_set import num_test_samples_used
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.contracts import Outcome
from dfl_unlearn.unlearning.quick_sample import RETAIN_ROWS, QuickSample

SAMPLED_METRICS = frozenset(
    {"agreement", "prediction-kl", "relative-gap", "rounds-to-recover"}
    | {
        f"{x}-{y}"
        for x in ("test", "retain")
        for y in ("accuracy", "mse", "loss", "metric")
    }
)
"""The metrics of utility. Those of forgetting could miss a few peers near an owner."""


def peers_to_display(run: TrainedRun, outcomes: Sequence[Outcome]) -> tuple[int, ...]:
    """Return the sampled peers that remain in all outcomes; () if all are scored."""
    if not outcomes or any(outcome.personal for outcome in outcomes):
        return ()  # peers with their own parameters do not stand for each other
    members = reduce(np.intersect1d, (outcome.members for outcome in outcomes))
    peers = QuickSample(run, outcomes[0].request, members).table_peers
    return tuple(peers.tolist()) if len(peers) < len(members) else ()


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
