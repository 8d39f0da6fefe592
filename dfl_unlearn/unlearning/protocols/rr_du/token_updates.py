"""The token of RR-DU: the travelling model and the steps that its holders take."""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from functools import cached_property

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn._core.progress import counted
from dfl_unlearn.accounting.certified_release import Guarantee, release
from dfl_unlearn.accounting.noise.clip_and_add_noise import (
    GaussianRelease,
    clip_rows,
    project_ball_,
)
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.models.curvature.objective_and_operators import Objective
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.loop_fallback import per_sample_gradients
from dfl_unlearn.models.modules.explicit_generator_dropout import dropout_enabled
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.certificates.shared_assumptions import (
    network_guarantee,
)
from dfl_unlearn.unlearning.protocols.rr_du.certificate import Claim
from dfl_unlearn.unlearning.protocols.rr_du.gradient_alignment import (
    requester_visit_direction,
)
from dfl_unlearn.unlearning.protocols.rr_du.hyperparameters import RrDuFields
from dfl_unlearn.unlearning.protocols.rr_du.step_rules import StepRule
from dfl_unlearn.unlearning.protocols.rr_du.token_route import Route
from dfl_unlearn.unlearning.protocols.rr_du.walk_hyperparameters import WalkSchedule

Watch = Callable[[int, Tensor], None]


class Token:
    """The travelling float64 model and the steps that its holders take."""

    def __init__(
        self,
        protocol: RrDuFields,
        run: TrainedRun,
        request: ForgetRequest,
        rng: RngTree,
        route: Route,
        claim: Claim,
    ) -> None:
        """Prepare the token at its start."""
        self._protocol, self._run, self._request = protocol, run, request
        self._rng, self._route, self._claim = rng, route, claim
        self._data = run.data.without(request)
        self._pace = pace = WalkSchedule.of(protocol, run, request)
        self.rule = pace.rule(protocol, run)
        as_trained = pace.origin is not None and not run.model.convex
        self._local = LocalGradients(
            run.model,
            self._data,
            rows=pace.rows,
            dtype=run.state.params.dtype if as_trained else torch.float64,
            rng=rng,
            request_id=request.request_id,
            batch_size=run.config.local.batch_size,
        )
        self._scale = claim.scale
        self._edge: list[bool] = []
        self.gradients = 0
        self.work = np.zeros(len(route.holders))
        self.start_norm = 0.0

    def walk(self, watch: Watch | None = None) -> Tensor:
        """Return the model at the end of the route.

        ``watch`` is called with each hop and the model after it; hop 0 is the start.
        """
        protocol, route = self._protocol, self._route
        theta = self._run.state.mean()
        if self._claim.initial_noise_std > 0:
            released = self.noised_start()
            theta = self._claim.variant.start(released, self._claim.initial_noise_std)
            if (model := self._run.untrained_model).statistics:  # they start afresh
                first = model.num_parameters
                theta[first:] = model.init(self._rng)[first:]
        self.start_norm = float(theta.norm())
        centre = theta.clone()
        visit = 0
        if watch is not None:
            watch(0, theta)
        kept = frozenset() if route.faulty is None else route.faulty.kept
        copies = {0: self._backup_copy(theta)}
        holders = counted(route.holders.tolist(), "random walk", "hops")
        for hop, holder in enumerate(holders):
            taken = self.gradients
            if hop and route.parent(hop) != hop - 1:
                theta = self._restore_copy(copies[route.parent(hop)])
            if hop == 0 or not route.acts[hop]:
                pass
            elif holder == route.source:
                visit += 1
                theta = self._noised_requester_step(theta, hop, visit)
                if protocol.radius is not None:
                    before = float((theta - centre).norm())
                    project_ball_(theta, protocol.radius, centre)
                    self._edge.append(before >= protocol.radius)
            else:
                theta = self._apply_step(
                    theta, self._holder_gradient(theta, holder, hop), hop
                )
            self.work[hop] = self.gradients - taken
            if watch is not None and hop and route.acts[hop]:
                watch(hop, theta)
            if hop in kept:
                copies[hop] = self._backup_copy(theta)
        return theta if route.faulty is None else copies[route.last][0]

    def noised_start(self) -> Tensor:
        """Return the clipped and noised common model, and record the release."""
        theta = self._claim.variant.project_model(self._run.state.mean())
        return self._release_with_noise(theta, self._claim.start, visit=0)

    def _backup_copy(self, theta: Tensor) -> tuple[Tensor, StepRule]:
        """Return the copy that a holder saves before forwarding the token."""
        return theta.clone(), deepcopy(self.rule)

    def _restore_copy(self, copy: tuple[Tensor, StepRule]) -> Tensor:
        """Resume from a holder's copy and return its model."""
        theta, self.rule = copy[0], deepcopy(copy[1])
        return theta.clone()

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

    def _holder_gradient(self, theta: Tensor, holder: int, hop: int) -> Tensor:
        """Return the weighted gradient of another holder's objective."""
        if self._data.retained[holder] == 0:
            return torch.zeros_like(theta)
        gradient = (
            self._retain_gradient(theta, holder, hop) + self._run.model.l2 * theta
        )
        gradient = self._clip(gradient * float(self._scale[holder]))
        return gradient * float(self._route.weights[holder])

    def _noised_requester_step(self, theta: Tensor, hop: int, visit: int) -> Tensor:
        """Return the model after a noised step at the requester."""
        claim, direction = self._claim, self._requester_direction(theta, hop)
        if self._protocol.noise_enters == "gradient":
            if claim.per_visit_noise_std > 0:
                direction = self._release_with_noise(
                    direction, claim.visit, visit=visit
                )
            return self._apply_step(theta, direction, hop)
        if claim.noiseless_visit_release is not None:
            self._release_with_noise(
                direction, claim.noiseless_visit_release, visit=visit
            )
        theta = self._apply_step(theta, direction, hop)
        if claim.per_visit_noise_std == 0:
            return theta
        # The ledger accounts for the direction in full above; later noise is
        # post-processing.
        after = replace(claim.visit, sensitivity=0.0)
        noise = self._release_with_noise(torch.zeros_like(theta), after, visit=visit)
        return theta - self._protocol.learning_rate * noise

    def _requester_direction(self, theta: Tensor, hop: int) -> Tensor:
        """Return the direction of a visit before its noise, to be subtracted."""
        protocol, source = self._protocol, self._route.source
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
        return direction * float(self._route.weights[source])

    def _visit_reads_forget_set(self, hop: int) -> bool:
        """Sample whether a subsampled visit reads the forget set."""
        rate = self._protocol.segment_subsampling
        if rate is None:
            return True
        coin = self._rng.numpy(
            "method",
            who=self._route.source,
            request=self._request.request_id,
            round=hop,
            draw=1,
        )
        return bool(coin.random() < rate)

    def _mean_clipped_forget_gradient(self, theta: Tensor) -> Tensor:
        """Return the mean clipped gradient of the forget set."""
        rows = torch.from_numpy(np.flatnonzero(self._request.mask(self._run.data)))
        store, clip_norm = self._run.data.store, self._protocol.clip_norm
        assert clip_norm is not None
        self.gradients += len(rows)
        total = clipped_gradient_sum(
            self._run.model, store.inputs[rows], store.labels[rows], theta, clip_norm
        )
        return total / len(rows)

    def _retain_gradient(self, theta: Tensor, peer: int, hop: int) -> Tensor:
        """Return a peer's retained gradient on its mini-batches, without l2."""
        kept = int(self._data.retained[peer])
        self.gradients += min(kept, self._pace.rows or kept)
        return self._local.mean_data_gradient(theta, peer, hop)

    def _clip(self, gradient: Tensor) -> Tensor:
        clip_norm = self._protocol.clip_norm
        if clip_norm is None:
            return gradient
        return gradient * min(1.0, clip_norm / max(float(gradient.norm()), 1e-300))

    def _apply_step(self, theta: Tensor, direction: Tensor, hop: int) -> Tensor:
        """Return the model after a step against a direction."""
        factor = self._pace.factor(hop / len(self._route.holders))
        direction[self._run.model.num_parameters :] = 0  # the running statistics
        return theta - factor * self.rule.step(theta, direction)

    @cached_property
    def guarantee(self) -> Guarantee:
        """What the walk's releases guarantee together."""
        run, request = self._run, self._request
        return network_guarantee(run, request, self._claim.certificate(run, request))

    def _release_with_noise(
        self, value: Tensor, part: GaussianRelease, *, visit: int
    ) -> Tensor:
        """Record the release in the ledger and add noise."""
        ledger, rng = self._run.ledger, self._rng
        return release(value, self.guarantee, ledger, rng, part=part, round=visit).value


class LocalGradients:
    """Gradients on individual peers' retain sets."""

    def __init__(
        self,
        model: FlatModel,
        data: PeerData,
        *,
        rows: int | None,
        dtype: torch.dtype,
        rng: RngTree,
        request_id: str,
        batch_size: int | None = None,
    ) -> None:
        """Prepare mini-batch sampling.

        ``rows`` limits the samples per visit; None uses all. Gradients are computed in
        ``dtype``, since convolutions are slow in float64. ``batch_size`` is training's,
        which matters if the model couples the samples of a batch.
        """
        self._model, self._batch = model, batch_size
        self._data = data
        self._rows, self._dtype = rows, dtype
        self._rng = rng
        self._request_id = request_id
        self._all = Objective(
            model=model,
            inputs=data.store.inputs,
            labels=data.store.labels,
            weights=data.keep.astype(np.float64),
        )
        self._kept: dict[int, NDArray[np.int64]] = {}

    def mean_data_gradient(self, theta: Tensor, peer: int, hop: int) -> Tensor:
        """Return a visit's mean gradient without l2; 0 for an empty retain set."""
        if peer not in self._kept:
            own = self._data.rows(peer)
            self._kept[peer] = own.start + np.flatnonzero(self._data.keep[own])
        rows = self._kept[peer]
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
