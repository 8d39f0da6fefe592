"""The communication cost of a run's whole life: its training and its requests."""

from dataclasses import replace
from typing import TYPE_CHECKING

import networkx as nx
import numpy as np

from dfl_unlearn.engine.backend_inputs import EngineSetup
from dfl_unlearn.engine.events.communication_cost import Traffic, count_traffic
from dfl_unlearn.engine.joins import JoinStage, training_stages
from dfl_unlearn.engine.run_events import request_rounds
from dfl_unlearn.simulation.carried_out import CarriedOut
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.mixing import metropolis_hastings

if TYPE_CHECKING:
    from dfl_unlearn.simulation.trained_run import TrainedRun


def run_traffic(run: "TrainedRun", *, at_evaluation: bool = False) -> Traffic:
    """Return the cumulative cost by round; see ``TrainedRun.traffic``.

    A round is evaluated before the requests that follow it. With ``at_evaluation``,
    these do not count in that round, even if they add no round of their own.
    """
    traffic = training_traffic(run)
    messages, nbytes = traffic.messages.copy(), traffic.bytes.copy()
    added, unknown = request_rounds(run.events, run.state.round), []
    for past, rounds in zip(run.carried_out, added, strict=True):
        since = traffic.rounds >= rounds.stop
        if at_evaluation:
            since &= traffic.rounds > rounds.start
        if past.summary is None:  # it was erased, or never stored
            unknown.append(past.request_id)
            messages, nbytes = (np.where(since, np.nan, x) for x in (messages, nbytes))
        else:
            messages[since] += past.summary.messages
            nbytes[since] += past.summary.bytes
    return replace(traffic, messages=messages, bytes=nbytes, unknown=tuple(unknown))


def training_traffic(run: "TrainedRun") -> Traffic:
    """Return the cumulative cost of training alone, which rests during a request."""
    spans = training_spans(run)
    counted = count_traffic(spans)
    if not run.carried_out:
        return counted
    trained = [t + 1 for _, first, count in spans for t in range(first, first + count)]
    rounds = np.arange(min(1, run.state.round), run.state.round + 1)
    done = np.searchsorted(trained, rounds, side="right")
    return Traffic(
        rounds=rounds,
        messages=np.append(0, counted.messages)[done],
        bytes=np.append(0, counted.bytes)[done],
    )


def training_spans(run: "TrainedRun") -> list[tuple[EngineSetup, int, int]]:
    """Return the setup, first round and length of training between any two events."""
    now, spans = run.state.round, []
    added = request_rounds(run.events, now)
    starts = [0, *(rounds.stop for rounds in added)]
    stops = [*(rounds.start for rounds in added), now]
    stages = list(training_stages(run.topology, run.data, run.joins, now))
    for served, (start, stop) in enumerate(zip(starts, stops, strict=True)):
        for stage in stages:
            first, last = max(start, stage.first), min(stop, stage.last)
            if first < last:
                then = _before_departures(stage, run.carried_out[served:])
                spans.append((run.during(then).setup, first, last - first))
    return spans


def _before_departures(stage: JoinStage, later: "tuple[CarriedOut, ...]") -> JoinStage:
    """Return a stage with the peers that left it through later requests."""
    topology = stage.topology
    for past in reversed(later):
        peer = next(iter(past.rows), None)
        if past.neighbors and peer in topology.left:
            topology = _with_returned_peer(topology, peer, past.neighbors)
    return replace(stage, topology=topology)


def _with_returned_peer(
    topology: Topology, peer: int, neighbors: tuple[int, ...]
) -> Topology:
    """Restore a peer's edges; the weights have no effect on the traffic."""
    graph = nx.Graph(topology.graph)
    graph.add_edges_from((peer, other) for other in neighbors if other < topology.n)
    left = tuple(other for other in topology.left if other != peer)
    return replace(topology, graph=graph, weights=metropolis_hastings(graph), left=left)
