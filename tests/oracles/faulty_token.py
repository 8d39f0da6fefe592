"""A token under faults, round by round, on a graph with unique shortest paths."""

from itertools import pairwise

import networkx as nx
import numpy as np


class FaultyToken:
    """``faults(t)`` has masks ``up``, ``left`` and ``works``; peer 0 is the requester.

    ``arrival(t, i, j)`` is the round in which a message arrives, or -1. ``hops`` lists
    (holder, parent hop, round), and ``lineage`` the hops that the model went through.
    """

    def __init__(self, graph, faults, arrival, *, clock, timeout, patience):
        self.graph, self.faults, self.arrival = graph, faults, arrival
        self.clock, self.timeout, self.patience = clock, timeout, patience
        self.hops, self.lineage = [], []
        self.step_at(0)

    @property
    def now(self):
        return self.faults(self.clock)

    @property
    def holder(self):
        return self.hops[self.lineage[-1]][0]

    def step_at(self, peer):
        for waited in range(self.patience + 1):
            later = self.faults(self.clock + waited)
            if later.works[peer]:
                self.clock += waited
                break
            if not later.up[peer] and waited >= self.timeout:
                break
        self.hops.append((peer, self.lineage[-1] if self.lineage else -1, self.clock))
        self.lineage.append(len(self.hops) - 1)

    def recover(self):
        """Wait for the holder, or go back to the latest copy at a peer that is up."""
        holders = [self.hops[hop][0] for hop in self.lineage]
        for waited in range(self.patience + 1):
            self.clock += waited > 0
            given_up = waited >= self.timeout or self.now.left[self.holder]
            if self.now.up[holders if given_up else holders[-1:]].any():
                while not self.now.up[self.holder]:
                    self.lineage.pop()
                return True
            if self.now.left[holders].all():
                break
        return False

    def cross(self, sender, receiver):
        arrivals = set()
        for t in range(self.clock, self.clock + self.timeout):
            if self.now.left[[sender, receiver]].any():
                break
            if self.now.up[sender]:
                arrivals.add(self.arrival(t, sender, receiver))
            self.clock += 1
            if t in arrivals:
                return True
        return False

    def path_to(self, target, down=(), broken=()):
        gone = {*np.flatnonzero(self.now.left), *down} - {self.holder}
        graph = nx.restricted_view(self.graph, gone, broken)
        return nx.single_source_shortest_path(graph, self.holder).get(target)

    def send(self, path):
        if path and path[0] == path[-1]:
            self.clock += 1
            return True
        return bool(path) and all(self.cross(*edge) for edge in pairwise(path))

    def waits_in_vain(self):
        self.clock += 1
        return self.clock > self.hops[-1][2] + self.patience

    def walk(self, chain, generator, *, hops, restart, relays):
        while len(self.hops) < hops and self.recover():
            coin, place, spare, _ = generator.random(4)
            restarts = coin < restart and not self.now.left[0]
            target = (
                0 if restarts else int(np.sum(chain[self.holder].cumsum() <= place))
            )
            if not self.send(self.path_to(0) if restarts else [self.holder, target]):
                if not self.recover():
                    continue
                barred = {target} if relays else {target, 0}
                others = sorted(set(self.graph[self.holder]) - barred)
                others = [peer for peer in others if self.now.up[peer]]
                target = others[int(spare * len(others))] if others else None
                if not others or not self.cross(self.holder, target):
                    if self.waits_in_vain():
                        break
                    continue
            self.step_at(target)

    def laps(self, order, hops):
        while True:
            down, broken = [], []
            for target in order:
                while True:
                    if len(self.hops) == hops or not self.recover():
                        return
                    down = [peer for peer in down if not self.now.up[peer]]
                    path = self.path_to(target, down, broken)
                    if not path or target == self.holder:
                        break
                    edge = self.first_failing_edge(path)
                    if edge is None:
                        self.step_at(target)
                        break
                    broken.append(edge)
                    down += [peer for peer in edge if not self.now.up[peer]]
            if self.waits_in_vain():
                return

    def first_failing_edge(self, path):
        for edge in pairwise(path):
            if not any(self.cross(*edge) for _ in range(3)):
                return edge
        return None
