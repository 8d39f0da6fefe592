"""Under faults, the token's route is that of a simulation of its documented rules."""

from dataclasses import replace
from functools import cache, partial
from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest
from faulty_runs import network, plan_of
from oracles.faulty_token import FaultyToken

from dfl_unlearn.engine.failures.plan import Delay, FaultPlan, MarkovChurn, MessageLoss
from dfl_unlearn.engine.messages.delivery_times import arrival_round
from dfl_unlearn.topology.random_walks import walk_matrix
from dfl_unlearn.unlearning.protocols.rr_du.walk_under_faults import (
    FaultyLapSampler,
    FaultyWalkSampler,
)

# Two odd cycles that share a peer: shortest paths are unique, whatever fails.
GRAPH = nx.compose(nx.cycle_graph(5), nx.cycle_graph([1, 5, 6]))
LIMITS = {"token_timeout": 3, "patience": 7}
LATE = Delay(probabilities=(0.4, 0.2, 0.2, 0.2))
PLANS = {
    "loss": FaultPlan(models=(MessageLoss(p=0.5), LATE), **LIMITS),
    "churn": plan_of(models=[MarkovChurn(p_leave=0.15, p_return=0.25)], **LIMITS),
    "outages": plan_of(models=[MarkovChurn(p_leave=0.2, p_return=0.1)], **LIMITS),
    "departures": plan_of(
        (25, 1, "leave"), (40, 0, "leave"), (43, 4, "leave"), **LIMITS
    ),
}


@cache
def run_and_faults(plan):
    run = network(GRAPH, FaultPlan(), rounds=1)
    draws = replace(run, config=replace(run.config, faults=PLANS[plan])).faults()
    return run, SimpleNamespace(plan=draws.plan, at=cache(draws.at))


def tokens(draws):
    """Yield a reference token for several rounds in which the requester is up."""
    arrival = partial(arrival_round, draws)
    at = draws.at
    for clock in [t for t in range(4, 200, 2) if at(t).up[0]][:18]:
        yield FaultyToken(GRAPH, at, arrival, clock=clock, timeout=3, patience=7)


def assert_same_route(walk, token):
    token.recover()
    assert [(hop.holder, hop.parent, hop.round) for hop in walk.hops] == token.hops
    assert (walk.last, walk.end) == (token.lineage[-1], token.clock)
    resumed = {parent for k, (_, parent, _) in enumerate(token.hops) if parent < k - 1}
    assert walk.kept == resumed | {walk.last}


@pytest.mark.parametrize("plan", PLANS)
@pytest.mark.parametrize("visit", ["exclude", "relay"])
def test_a_random_walk_waits_detours_and_resumes_by_the_rules(plan, visit):
    run, draws = run_and_faults(plan)
    chain = walk_matrix(run.topology, "mh", avoid=0 if visit == "exclude" else None)
    for token in tokens(draws):
        ours, theirs = (np.random.default_rng(token.clock) for _ in range(2))
        walk = FaultyWalkSampler(
            draws,
            run.topology,
            chain,
            0,
            clock=token.clock,
            restart=0.2,
            relays=visit == "relay",
            generator=ours,
        ).walk(20)
        token.walk(
            chain.toarray(),
            theirs,
            hops=20,
            restart=0.2,
            relays=visit == "relay",
        )
        assert_same_route(walk, token)


@pytest.mark.parametrize("plan", PLANS)
def test_a_lap_bypasses_failed_edges_and_skips_unreachable_peers(plan):
    run, draws = run_and_faults(plan)
    order = [5, 2, 4, 6, 1, 3, 0]
    for token in tokens(draws):
        sampler = FaultyLapSampler(draws, run.topology, 0, clock=token.clock)
        walk = sampler.walk(15, lambda: order)
        token.laps(order, 15)
        assert_same_route(walk, token)
        assert all(hop.restarted == (hop.holder == 0) for hop in walk.hops)
