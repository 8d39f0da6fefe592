"""Audit of RR-DU; the reference is the same token walk from the exact minimizer.

Where the variant allows it, the token's own steps are taken for a block of replicas at
once. ``RrDu.unlearn`` is also executed on one replica of every unlearned block; unless
its path is the same, every remaining replica executes it.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.progress import counted
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.errors import ResidualExceedsCapError
from dfl_unlearn.evaluation.audits.references.experiment_interface import (
    AuditSetting,
    ReplicatedExperiment,
    audits,
    in_float64,
    run_once_for_guarantee,
    unsupported_protocol_error,
)
from dfl_unlearn.evaluation.audits.references.retain_set_optimum import (
    minimizer_or_fixed_point,
)
from dfl_unlearn.rng import RngTree
from dfl_unlearn.tracing.independent_trainings import BLOCK_REPLICAS
from dfl_unlearn.unlearning.chosen_options import resolved
from dfl_unlearn.unlearning.context import ProtocolContext
from dfl_unlearn.unlearning.protocols.rr_du.certificate import Claim
from dfl_unlearn.unlearning.protocols.rr_du.protocol import (
    RrDu,
    release_start,
    walk_token,
)
from dfl_unlearn.unlearning.protocols.rr_du.token_updates import Token, Watch
from dfl_unlearn.unlearning.protocols.rr_du.walk_planning import prepare_token

_PATH_NUMBERS = 48  # number of values of a token's path that the distinguisher sees
# Relative difference between a batched and a single walk, by the token's precision.
_ROUNDING = {torch.float64: 1e-9, torch.float32: 1e-4}


@audits.register("rr-du")
class TokenWalkExperiment(ReplicatedExperiment):
    """A token walk from the mean model, compared with one from the exact minimizer."""

    stacked, single, sources, first = False, False, 1, True

    def __init__(self, setting: AuditSetting, protocol: RrDu) -> None:
        """Solve for the target and execute the protocol once."""
        if protocol.certify != "retrain":
            raise unsupported_protocol_error(protocol, "set certify='retrain'")
        self.setting, self.protocol = setting, protocol
        self.target = minimizer_or_fixed_point(
            setting.without, setting.kept, stacked=False
        )
        run = setting.run
        self.scales = torch.ones(run.topology.n, dtype=torch.float64)
        claim = run_once_for_guarantee(setting, protocol)
        self._base = setting.view(run.state.params, run.rng)
        route = protocol.route(self._base, setting.request)
        self._claim = Claim.of(protocol, self._base, setting.request, route)
        self._certificate = self._claim.certificate(self._base, setting.request)
        # The certificate's noise may cover several releases; audit the initial one.
        self.claim = replace(
            claim,
            noise_std=self._claim.initial_noise_std,
            sensitivity=self._claim.start.sensitivity,
        )
        points = max(2, _PATH_NUMBERS // run.model.size)
        hops = len(route.holders) if protocol.max_visits is None else protocol.hops
        last = (hops or len(route.holders)) - 1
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
        only relays, or with ``radius``, ``max_visits``, noise on visits or an
        ``alignment`` other than ``exact`` are not batched.
        """
        if type(self.protocol) is not RrDu:  # a subclass may do anything
            return None
        walks = []
        for rows, tree in zip(params, trees, strict=True):
            view = self.setting.view(rows, tree)
            peers = ProtocolContext(self.protocol, view, self.setting.request, tree)
            try:
                walks.append((peers, prepare_token(self.protocol, peers)))
            except ResidualExceedsCapError:  # alone, the replica is named in the error
                return None
        if (paths := self._walk_together(walks)) is None:
            return None
        alone = self.unlearned(params[0], trees[0])
        rounding = _ROUNDING[walks[0][1].dtype]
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
        while block := list(islice(replicas, BLOCK_REPLICAS)):
            walks = [
                self._reference_walk(rows, noise_std, tree) for rows, tree in block
            ]
            if (together := self._walk_together(walks)) is not None:
                paths += together
                continue
            for peers, token in walks:
                walk_token(peers, token, path := _TokenPathRecorder(self._hops))
                paths.append(path.points())
        return torch.stack(paths)

    def _walk_together(
        self, walks: list[tuple[ProtocolContext, Token]]
    ) -> Tensor | None:
        """Return the paths ``(R, S, P)``, or None if the steps cannot be batched."""
        if not all(token.has_plain_steps for _, token in walks):
            return None
        for peers, token in walks:
            release_start(peers, token)
        paths: dict[Token, Tensor] = {}
        for laps in (False, True):  # each replica's own keys decide between the two
            if alike := [token for _, token in walks if token.route.laps == laps]:
                Token.travel_together(alike, path := _TokenPathRecorder(self._hops))
                paths.update(zip(alike, path.points().unbind(1), strict=True))
        return torch.stack([paths[token] for _, token in walks])

    def _reference_walk(
        self, rows: Tensor, noise_std: float, tree: RngTree
    ) -> tuple[ProtocolContext, Token]:
        """Return the peers and the token of one replica, before its release."""
        view = self.setting.view(rows, tree, seen=False)
        view = replace(view, state=PeerState(params=rows, round=view.state.round))
        route = self.protocol.route(view, self.setting.request)
        claim = self._claim
        if claim.per_visit_noise_std > 0:  # calibrated to the number of visits
            claim = Claim.of(self.protocol, self._base, self.setting.request, route)
        claim = replace(claim, start=replace(claim.start, noise_std=noise_std))
        peers = ProtocolContext(self.protocol, view, self.setting.request, tree)
        token = _RetainOnlyToken(resolved(self.protocol, view), peers, route, claim)
        token.certificate = self._certificate  # the altered noise has none
        return peers, token

    def models_at_release(self, params: Tensor, tree: RngTree) -> Tensor:
        """Return the noised starting point before projection onto the public ball."""
        view = in_float64(self.setting).view(params, tree)
        if self._claim.variant.ball is not None:  # the ball changes the release
            request = self.setting.request
            route = self.protocol.route(view, request)
            claim = Claim.of(self.protocol, view, request, route)
            peers = ProtocolContext(self.protocol, view, request, tree)
            token = _TokenAtRelease(self.protocol, peers, route, claim)
            walk_token(peers, token)
            return token.theta.expand(len(params), -1)
        bare = replace(self.protocol, public_radius=None)
        if (
            not self._claim.per_visit_noise_std > 0
        ):  # visits are not noised: skip the walk
            bare = replace(bare, hops=1)
        path = _TokenPathRecorder(np.array([0]))
        bare.unlearn(view, self.setting.request, tree, watch=path)
        return path.points().expand(len(params), -1)

    def uncorrected(self, params: Tensor) -> Tensor:
        """Return the mean model: the walk's only correction is its initial noise."""
        rows = params.double()
        return rows.mean(1, keepdim=True).expand_as(rows)

    def shift(self, rows: Tensor) -> float:
        """Return the distance of the clipped starting point from the clipped target."""
        clipped = self._claim.variant.project_model
        return float((clipped(rows[0]) - clipped(self.target.rows[0])).norm())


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


class _RetainOnlyToken(Token):
    """A token whose gradient on the forget set is always 0."""

    def _mean_clipped_forget_gradient(self, theta: Tensor) -> Tensor:
        return torch.zeros_like(theta)


class _TokenAtRelease(Token):
    """A token that keeps its initial release and does not travel."""

    def start_from(self, released: Tensor) -> None:
        self.theta = released

    def travel(self, watch: Watch | None) -> Iterator[tuple[int, int]]:
        return iter(())
