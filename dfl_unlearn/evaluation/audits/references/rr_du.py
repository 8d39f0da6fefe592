"""Audit of RR-DU; the reference is the same token walk from the exact minimizer.

Where the route allows it, the token's own steps are taken for a block of replicas at
once. ``RrDu.unlearn`` is also executed on one replica of every unlearned block; unless
its path is the same, every remaining replica executes it.
"""

from collections.abc import Sequence
from dataclasses import replace
from itertools import islice

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.progress import counted
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.evaluation.audits.references.experiment_interface import (
    AuditSetting,
    ReplicatedExperiment,
    audits,
    in_float64,
    run_once_for_guarantee,
)
from dfl_unlearn.evaluation.audits.references.retain_set_optimum import (
    minimizer_or_fixed_point,
)
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.tracing.independent_trainings import BLOCK_REPLICAS
from dfl_unlearn.unlearning.context import ProtocolContext
from dfl_unlearn.unlearning.protocols.rr_du.noised_start import NoisedStart
from dfl_unlearn.unlearning.protocols.rr_du.protocol import RrDu
from dfl_unlearn.unlearning.protocols.rr_du.token_updates import Token
from dfl_unlearn.unlearning.protocols.rr_du.walk_planning import begin_walk

_PATH_NUMBERS = 48  # number of values of a token's path that the distinguisher sees
# Relative difference between a batched and a single walk, by the token's precision.
_ROUNDING = {torch.float64: 1e-9, torch.float32: 1e-4}


@audits.register("rr-du")
class TokenWalkExperiment(ReplicatedExperiment):
    """A token walk from the mean model, compared with one from the exact minimizer."""

    stacked, single, sources = False, False, 1

    def __init__(self, setting: AuditSetting, protocol: RrDu) -> None:
        """Solve for the target and execute the protocol once."""
        self.setting, self.protocol = setting, protocol
        self.target = minimizer_or_fixed_point(
            setting.without, setting.kept, stacked=False
        )
        run = setting.run
        self.scales = torch.ones(run.topology.n, dtype=torch.float64)
        self.claim = run_once_for_guarantee(setting, protocol)
        base, request = setting.view(run.state.params, run.rng), setting.request
        route = protocol.route(base, request)
        self._start = start = NoisedStart.of(protocol, base)
        self._certificate = start.certificate(base, request, route)
        points, last = max(2, _PATH_NUMBERS // run.model.size), len(route.holders) - 1
        self._hops = np.unique(np.linspace(0, last, points).round()).astype(np.int64)

    def unlearned(self, params: Tensor, tree: RngTree) -> Tensor:
        """Return the token's model at selected hops."""
        view = self.setting.view(params, tree)
        path = _TokenPathRecorder(self._hops)
        self.protocol.unlearn(view, self.setting.request, tree, watch=path)
        return path.points()

    def unlearned_together(
        self, params: Tensor, trees: Sequence[RngTree]
    ) -> Tensor | None:
        """Return ``unlearned`` of many replicas, or None if each must run alone.

        An audit takes up to six walks per replica, including its negative controls, so
        the token's steps are batched. The first replica also executes the whole
        protocol; if its path differs, the others must too. Walks in which the requester
        relays are not batched.
        """
        if type(self.protocol) is not RrDu:  # a subclass may do anything
            return None
        tokens = [
            self._started_token(self.setting.view(rows, tree), self._start, tree)
            for rows, tree in zip(params, trees, strict=True)
        ]
        if (paths := self._walk_together(tokens)) is None:
            return None
        alone = self.unlearned(params[0], trees[0])
        rounding = _ROUNDING[tokens[0].dtype]
        agree = (paths[0] - alone).norm(dim=1) <= rounding * alone.norm(dim=1)
        return paths if bool(agree.all()) else None

    def noised_release(
        self, starts: Tensor, noise_std: float, trees: Sequence[RngTree]
    ) -> Tensor:
        """Return token paths from other starting points, without the forget set."""
        paths: list[Tensor] = []
        replicas = zip(
            starts, counted(trees, "comparison walks", "replicas"), strict=True
        )
        noise = replace(self._start.release, noise_std=noise_std)
        start = replace(self._start, release=noise)
        while block := list(islice(replicas, BLOCK_REPLICAS)):
            tokens = [self._reference_token(rows, start, tree) for rows, tree in block]
            if (together := self._walk_together(tokens)) is not None:
                paths += together
                continue
            for token in tokens:
                token.walk(path := _TokenPathRecorder(self._hops))
                paths.append(path.points())
        return torch.stack(paths)

    def _walk_together(self, tokens: list[Token]) -> Tensor | None:
        """Return the paths ``(R, S, P)``, or None if the steps cannot be batched."""
        if not all(token.has_plain_steps for token in tokens):
            return None
        paths: dict[Token, Tensor] = {}
        for laps in (False, True):  # each replica's own keys decide between the two
            if alike := [token for token in tokens if token.route.laps == laps]:
                Token.travel_together(alike, path := _TokenPathRecorder(self._hops))
                paths.update(zip(alike, path.points().unbind(1), strict=True))
        return torch.stack([paths[token] for token in tokens])

    def _reference_token(
        self, rows: Tensor, start: NoisedStart, tree: RngTree
    ) -> Token:
        """Return the started token of one replica that never saw the forget set."""
        view = self.setting.view(rows, tree, seen=False)
        view = replace(view, state=PeerState(params=rows, round=view.state.round))
        return self._started_token(view, start, tree)

    def _started_token(
        self, view: TrainedRun, start: NoisedStart, tree: RngTree
    ) -> Token:
        """Return one replica's token after its release, which may have no noise."""
        peers = ProtocolContext(self.protocol, view, self.setting.request, tree)
        token = Token(self.protocol, peers, begin_walk(self.protocol, peers))
        if start.release.noise_std > 0:
            clipped = start.clipped(token.theta)
            released = peers.release(clipped, self._certificate, part=start.release)
            token.start_from(start.denoised(released))
        return token

    def models_at_release(self, params: Tensor, tree: RngTree) -> Tensor:
        """Return the clipped and noised model, before it is shrunk."""
        view, start = in_float64(self.setting).view(params, tree), self._start
        peers = ProtocolContext(self.protocol, view, self.setting.request, tree)
        clipped = start.clipped(view.state.mean())
        released = peers.release(clipped, self._certificate, part=start.release)
        return released.expand(len(params), -1)

    def uncorrected(self, params: Tensor) -> Tensor:
        """Return the mean model: the walk's only correction is its initial noise."""
        rows = params.double()
        return rows.mean(1, keepdim=True).expand_as(rows)

    def shift(self, rows: Tensor) -> float:
        """Return the distance of the clipped starting point from the clipped target."""
        clipped = self._start.clipped
        return float((clipped(rows[0]) - clipped(self.target[0])).norm())


class _TokenPathRecorder:
    """Recorder of the token's model at selected hops."""

    def __init__(self, hops: NDArray[np.int64]) -> None:
        self._hops = hops.tolist()
        self._kept: list[Tensor] = []
        self._last = torch.empty(0)

    def __call__(self, hop: int, theta: Tensor) -> None:
        """Record the model after a hop; it was unchanged since the last call."""
        self._fill_until(hop)
        self._last = theta

    def points(self) -> Tensor:
        """Return the models, ``(S, ..., P)``; a shorter walk repeats its last."""
        self._fill_until(self._hops[-1] + 1)
        return torch.stack(self._kept)

    def _fill_until(self, before: int) -> None:
        while len(self._kept) < len(self._hops) and (
            self._hops[len(self._kept)] < before
        ):
            self._kept.append(self._last)
