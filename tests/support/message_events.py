"""A message log step by step, for comparison with a plain loop."""

import numpy as np

from dfl_unlearn.engine.messages.log import SERVER, Transfer


def events(log):
    """Yield work (peers, samples) and delivered steps (sources, targets, bytes)."""
    for event in log.timeline():
        if isinstance(event, Transfer):
            yield from ((*edges, event.nbytes) for edges in event.delivered_steps())
        else:
            yield event


def works(log):
    """Return the recorded computation: peers and their per-sample gradients."""
    return [event for event in events(log) if len(event) == 2]


def received_by_peer(log, n):
    """Return how many messages each peer received, duplicates included."""
    counts = np.zeros(n, dtype=np.int64)
    for row in log.transfers:
        for _, targets in row.delivered_steps():
            np.add.at(counts, targets[targets != SERVER], 1)
    return counts
