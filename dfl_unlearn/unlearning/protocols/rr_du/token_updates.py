"""The token of RR-DU: the travelling model and the steps that its holders take."""

from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import replace
from functools import cached_property

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn._core.progress import counted
from dfl_unlearn.accounting.certificate import Certificate
from dfl_unlearn.accounting.noise.clip_and_add_noise import (
    GaussianRelease,
    clip_rows,
    project_ball_,
)
from dfl_unlearn.models.curvature.objective_and_operators import Objective
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.loop_fallback import per_sample_gradients
from dfl_unlearn.models.modules.explicit_generator_dropout import dropout_enabled
from dfl_unlearn.unlearning.context import ProtocolContext
from dfl_unlearn.unlearning.protocols.rr_du.certificate import Claim
from dfl_unlearn.unlearning.protocols.rr_du.gradient_alignment import (
    requester_visit_direction,
)
from dfl_unlearn.unlearning.protocols.rr_du.hyperparameters import RrDuFields
from dfl_unlearn.unlearning.protocols.rr_du.token_route import Route
from dfl_unlearn.unlearning.protocols.rr_du.walk_hyperparameters import WalkSchedule

Watch = Callable[[int, Tensor], None]


class Token:
    """The travelling model and the steps that its holders take.

    Attributes:
        theta: The model, ``(P,)`` float64; steps replace it.
        start: The model with which ``travel`` began.
        messages: The messages of each hop, once it has ended.
    """

    def __init__(
        self, protocol: RrDuFields, peers: ProtocolContext, route: Route, claim: Claim
    ) -> None:
        """Prepare the token at the mean of the peers' models."""
        run, request, rng = peers.run, peers.request, peers.rng
        self.protocol, self.route, self.claim = protocol, route, claim
        self._peers, self._run, self._request, self._rng = peers, run, request, rng
        self._data, self.theta = peers.retain, run.state.mean()
        self._pace = pace = WalkSchedule.of(protocol, run, request)
        self.rule = pace.rule(protocol, run)
        as_trained = pace.origin is not None and not run.model.convex
        dtype = run.state.params.dtype if as_trained else torch.float64
        self._local = LocalGradients(peers, pace.rows, dtype)
        self._scale = claim.scale
        self._edge: list[bool] = []
        self._gradients = self._visits = 0

    def start_from(self, released: Tensor) -> None:
        """Take the model from the initial release; running statistics start afresh."""
        self.theta = self.claim.variant.start(released, self.claim.initial_noise_std)
        if (model := self._run.untrained_model).statistics:
            first = model.num_parameters
            self.theta[first:] = model.init(self._rng)[first:]

    def travel(self, watch: Watch | None) -> Iterator[tuple[int, int]]:
        """Yield each hop with a step and its holder; count the work and the messages.

        Under faults, a hop may resume from the copy that an earlier holder saved.
        ``watch`` is called with each hop and the model after it; hop 0 is the start.
        """
        route, work = self.route, np.zeros(len(self.route.holders))
        self.start, watch = self.theta.clone(), watch or (lambda hop, theta: None)
        watch(0, self.theta)
        saved = frozenset() if route.faulty is None else route.faulty.kept
        copies = {0: deepcopy((self.theta, self.rule))}
        holders = counted(route.holders.tolist(), "random walk", "hops")
        for hop, holder in enumerate(holders):
            if hop and route.parent(hop) != hop - 1:
                self.theta, self.rule = deepcopy(copies[route.parent(hop)])
            if hop and route.acts[hop]:
                yield hop, holder
                work[hop], self._gradients = self._gradients, 0
                watch(hop, self.theta)
            if hop in saved:
                copies[hop] = deepcopy((self.theta, self.rule))
        if route.faulty is not None:
            self.theta = copies[route.last][0]
        peers, nbytes = self._peers, self.theta.nbytes * self.rule.vectors
        peers.transport.mark("charged")
        self.messages = route.send(peers.transport, nbytes, work)
        peers.count(hops=len(work), sample_gradients=int(work.sum()))

    def visit_requester(self, hop: int) -> None:
        """Take the step of ``alignment`` with its noise, within the trust region."""
        self._visits += 1
        self._noised_requester_step(hop)
        if (radius := self.protocol.radius) is not None:
            self._edge.append(float((self.theta - self.start).norm()) >= radius)
            project_ball_(self.theta, radius, self.start)

    def notes(self) -> tuple[str, ...]:
        """Return diagnostic notes on this walk."""
        last = self._edge[len(self._edge) // 2 :]
        if last and np.mean(last) > 0.5:
            return (
                "more than half of the last visits ended on the boundary of the "
                "trust region, so only the projection keeps the token in place; "
                "lower learning_rate or use alignment='exact'",
            )
        return ()

    def holder_gradient(self, holder: int, hop: int) -> Tensor:
        """Return the weighted gradient of another holder's objective."""
        if self._data.retained[holder] == 0:
            return torch.zeros_like(self.theta)
        gradient = self._retain_gradient(self.theta, holder, hop)
        gradient = gradient + self._run.model.l2 * self.theta
        # N p_v makes the mean over peers the global objective, and the route's weight
        # offsets how often this peer is visited.
        gradient = self._clip(gradient * float(self._scale[holder]))
        return gradient * float(self.route.weights[holder])

    def _noised_requester_step(self, hop: int) -> None:
        claim, direction = self.claim, self._requester_direction(self.theta, hop)

        def release(value: Tensor, part: GaussianRelease) -> Tensor:
            return self._peers.release(
                value, self.certificate, part=part, round=self._visits
            )

        if self.protocol.noise_enters == "gradient":
            if claim.per_visit_noise_std > 0:
                direction = release(direction, claim.visit)
            self.descend(direction, hop)
            return
        if claim.noiseless_visit_release is not None:
            release(direction, claim.noiseless_visit_release)
        self.descend(direction, hop)
        if claim.per_visit_noise_std > 0:
            # The ledger has the direction in full, so later noise is post-processing.
            after = replace(claim.visit, sensitivity=0.0)
            noise = release(torch.zeros_like(self.theta), after)
            self.theta = self.theta - self.protocol.learning_rate * noise

    def _requester_direction(self, theta: Tensor, hop: int) -> Tensor:
        """Return the direction of a visit before its noise, to be subtracted."""
        protocol, source = self.protocol, self.route.source
        stored = int(self._run.data.retained[source])
        zero = torch.zeros_like(theta)
        retained = forgotten = zero
        if protocol.alignment == "lightweight":
            if self._visit_reads_forget_set(hop):
                forgotten = self._mean_clipped_forget_gradient(theta)
        else:
            retained = self._retain_gradient(theta, source, hop)
        direction = -requester_visit_direction(
            protocol.alignment,
            retained,
            forgotten,
            forgotten=stored - int(self._data.retained[source]),
            samples=stored,
            regularizer=self._run.model.l2 * theta,
        )
        direction = direction * float(self._scale[source])
        if protocol.alignment != "lightweight":
            direction = self._clip(direction)
        return direction * float(self.route.weights[source])

    def _visit_reads_forget_set(self, hop: int) -> bool:
        """Sample whether a subsampled visit reads the forget set."""
        rate = self.protocol.segment_subsampling
        if rate is None:
            return True
        coin = self._rng.numpy(
            "method",
            who=self.route.source,
            request=self._request.request_id,
            round=hop,
            draw=1,
        )
        return bool(coin.random() < rate)

    def _mean_clipped_forget_gradient(self, theta: Tensor) -> Tensor:
        """Return the mean clipped gradient of the forget set."""
        rows = torch.from_numpy(np.flatnonzero(self._request.mask(self._run.data)))
        store, clip_norm = self._run.data.store, self.protocol.clip_norm
        assert clip_norm is not None
        self._gradients += len(rows)
        total = clipped_gradient_sum(
            self._run.model, store.inputs[rows], store.labels[rows], theta, clip_norm
        )
        return total / len(rows)

    def _retain_gradient(self, theta: Tensor, peer: int, hop: int) -> Tensor:
        """Return a peer's retained gradient on its mini-batches, without l2."""
        retained = int(self._data.retained[peer])
        self._gradients += min(retained, self._pace.rows or retained)
        return self._local.mean_data_gradient(theta, peer, hop)

    def _clip(self, gradient: Tensor) -> Tensor:
        clip_norm = self.protocol.clip_norm
        if clip_norm is None:
            return gradient
        return gradient * min(1.0, clip_norm / max(float(gradient.norm()), 1e-300))

    def descend(self, direction: Tensor, hop: int) -> None:
        """Take a step of the rule against a direction."""
        factor = self._pace.factor(hop / len(self.route.holders))
        direction[self._run.model.num_parameters :] = 0  # the running statistics
        self.theta = self.theta - factor * self.rule.step(self.theta, direction)

    @cached_property
    def certificate(self) -> Certificate:
        """What the walk's releases guarantee together."""
        return self.claim.certificate(self._run, self._request)


class LocalGradients:
    """Gradients on individual peers' retain sets."""

    def __init__(
        self, peers: ProtocolContext, rows: int | None, dtype: torch.dtype
    ) -> None:
        """Prepare mini-batches of at most ``rows`` samples per visit; None uses all.

        Gradients are computed in ``dtype``, since convolutions are slow in float64.
        """
        self._model, self._data = model, data = peers.run.model, peers.retain
        self._batch = peers.run.config.local.batch_size  # for coupled samples
        self._rows, self._dtype = rows, dtype
        self._rng, self._request_id = peers.rng, peers.request.request_id
        self._all = Objective(
            model=model,
            inputs=data.store.inputs,
            labels=data.store.labels,
            weights=data.keep.astype(np.float64),
        )
        self._retained: dict[int, NDArray[np.int64]] = {}

    def mean_data_gradient(self, theta: Tensor, peer: int, hop: int) -> Tensor:
        """Return a visit's mean gradient without l2; 0 for an empty retain set."""
        if peer not in self._retained:
            own = self._data.rows(peer)
            self._retained[peer] = own.start + np.flatnonzero(self._data.keep[own])
        rows = self._retained[peer]
        if len(rows) == 0:
            return torch.zeros_like(theta)
        if self._rows is not None and self._rows < len(rows):
            generator = self._rng.numpy(
                "method", who=peer, request=self._request_id, round=hop
            )
            rows = generator.permutation(rows)[: self._rows]
        if self._model.coupling:
            return self._training_gradient(theta, torch.from_numpy(rows), peer, hop)
        if self._dtype != torch.float64:
            at = torch.from_numpy(rows)
            return self._gradient_sum(theta.to(self._dtype), at).double() / len(at)
        return self._all.gradient_on(theta, rows).sub_(self._model.l2 * theta)

    def _training_gradient(
        self, theta: Tensor, rows: Tensor, peer: int, hop: int
    ) -> Tensor:
        """Return the mean gradient of training batches; update the statistics."""
        model, store = self._model, self._data.store
        leaf = theta.to(self._dtype, copy=True).requires_grad_()
        masks = self._rng.torch(
            "dropout", who=peer, request=self._request_id, round=hop
        )
        named = {k: v.detach().requires_grad_() for k, v in model.named(leaf).items()}
        total = torch.zeros_like(theta)
        for some in rows.tensor_split(-(-len(rows) // (self._batch or len(rows)))):
            with dropout_enabled(masks):
                loss = model.named_batch_loss(
                    named, (store.inputs[some], store.labels[some])
                )
            parts = torch.autograd.grad(
                loss, list(named.values()), materialize_grads=True
            )
            total.add_(
                torch.cat([x.reshape(-1) for x in parts]), alpha=len(some) / len(rows)
            )
        theta[model.num_parameters :] = leaf.detach()[model.num_parameters :]
        return total

    def _gradient_sum(self, theta: Tensor, rows: Tensor) -> Tensor:
        """Return the gradient sum of some samples in the dtype of ``theta``."""
        store, total = self._data.store, torch.zeros_like(theta)
        leaf = theta.detach().requires_grad_()
        for some in rows.split(self._model.rows_at_a_time):
            x, y = as_float_inputs(store.inputs[some], theta.dtype), store.labels[some]
            y = y.to(theta.dtype) if y.is_floating_point() else y
            loss = self._model.sample_losses(leaf, (x, y)).sum()
            total += torch.autograd.grad(loss, leaf)[0]
        return total


def clipped_gradient_sum(
    model: FlatModel, inputs: Tensor, labels: Tensor, theta: Tensor, clip_norm: float
) -> Tensor:
    """Return the sum of clipped per-sample data gradients, ``(P,)`` float64."""
    total = torch.zeros_like(theta)
    for x, y in zip(inputs.split(64), labels.split(64), strict=True):
        y = y.double() if y.is_floating_point() else y
        gradients, _ = per_sample_gradients(model, theta, x, y)
        total += clip_rows(gradients, clip_norm)[0].sum(0)
    return total
