"""Variants of ``at-peer`` in which only the owners compute."""

from dataclasses import replace

import torch

from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.engine.messages.transport import multiples_after_broadcast
from dfl_unlearn.engine.personal_state import PINNED, personalized_params
from dfl_unlearn.errors import InvalidHyperparameterError, UnsupportedRequestError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.certificates.correction_weights import (
    check_influence_weights,
    correction_weights,
)
from dfl_unlearn.unlearning.certificates.retain_objective import network_objective
from dfl_unlearn.unlearning.certificates.shared_assumptions import (
    format_peers,
    scaled_broadcast_notes,
)
from dfl_unlearn.unlearning.context import ProtocolContext
from dfl_unlearn.unlearning.protocols.at_peer.local_then_gossip_variant import (
    CorrectedState,
    RequesterVariant,
    count_local_work,
    run_local_method,
)
from dfl_unlearn.unlearning.requests.correction_dilution import right_share
from dfl_unlearn.unlearning.single_model.build_task import task_builder

SENT_UNNOISED = (
    "the change, which depends on the forget set, was sent to every peer without noise"
)


class ScaledVariant(RequesterVariant):
    """``reentry="scaled"``: the change is scaled by N, so the mean moves by it."""

    def propagate_result(self, start: CorrectedState) -> None:
        """Scale every owner's change."""
        run, request = start.peers.run, start.peers.request
        if run.topology.n == 1:
            return  # rounding of the difference would leak the forgotten data
        used = personalized_params(run.state.params, run.personal)
        for peer in request.peers:
            change = start.params[peer] - used[peer]
            start.params[peer] = used[peer] + len(run.topology.members) * change


class DeltaVariant(RequesterVariant):
    """``reentry="delta"``: the change is broadcast, and peer j adds a_j times it."""

    def check(self, run: TrainedRun, request: ResolvedRequest) -> None:
        """Also reject influence weights that are unavailable for this run."""
        super().check(run, request)
        check_influence_weights(self.protocol.influence_weights, run, request.requester)

    def propagate_result(self, start: CorrectedState) -> None:
        """Broadcast the owners' changes and add every peer's multiple of them."""
        run, request, rng = start.peers.run, start.peers.request, start.peers.rng
        if run.topology.n == 1:
            return  # as in ScaledVariant
        protocol, params = self.protocol, start.params
        used = personalized_params(run.state.params, run.personal)
        changes = {peer: params[peer] - used[peer] for peer in request.peers}
        params[list(changes)] = used[list(changes)]
        objective = network_objective(run, start.peers.retain)
        kind, mean = protocol.influence_weights, run.state.params.double().mean(0)
        weights = correction_weights(kind, run, request, objective, mean, rng)
        how = protocol.dissemination
        start.notes = (SENT_UNNOISED,)
        for owner, change in changes.items():
            generator = None
            if how == "push":
                generator = rng.numpy("walk", who=owner, request=request.request_id)
            start.peers.transport.broadcast(
                owner, "change", run.model.size * params.element_size(), how, generator
            )
            held = weights * multiples_after_broadcast(run.topology, owner, how)
            params += torch.from_numpy(held).to(params)[:, None] * change
            start.notes += scaled_broadcast_notes(run, owner, how, "the change")


class PinnedVariant(RequesterVariant):
    """``reentry="pinned"``: the change stays with its owner and is never mixed."""

    violates = (("shared model", "unchanged: the change is stored separately"),)

    def propagate_result(self, start: CorrectedState) -> None:
        """Move every owner's change from its shared model to its personal state."""
        run, request = start.peers.run, start.peers.request
        params, personal = start.params, start.personal
        for peer in request.peers:
            pinned = params[peer] - run.state.params[peer]
            personal[peer] = {**personal.get(peer, {}), PINNED: pinned}
            params[peer] = run.state.params[peer]
        start.notes = (
            f"the change stays with {format_peers(request.peers)}: it is added to the "
            "shared model only for local use and is never sent, so all other peers "
            "are unchanged",
        )


class MaintainVariant(RequesterVariant):
    """``reentry="maintain"``: owners repeat steps while forget accuracy is high."""

    violates = (("steps are taken once", "they were repeated"),)
    corrects_once = False

    def check_fields(self) -> None:
        """Require at least one repeated step."""
        if not self.protocol.maintain_steps:
            raise InvalidHyperparameterError(
                "maintain_steps: must be at least 1 with reentry='maintain', got 0; "
                "say how many steps follow each round"
            )

    def check_model(self, model: FlatModel, num_classes: int) -> None:
        """Also reject a model that has no accuracy."""
        super().check_model(model, num_classes)
        if not num_classes or model.own_score is not None:
            kind = "outputs that are no class scores" if num_classes else "a regression"
            raise UnsupportedRequestError(
                f"reentry: must not be 'maintain' for {kind}, got 'maintain', "
                "which measures accuracy; use 'requester'"
            )

    def after_round(self, peers: ProtocolContext, number: int) -> int:
        """Take further steps at owners whose forget accuracy exceeds the threshold."""
        protocol, run, request = self.protocol, peers.run, peers.request
        params, taken = peers.models, 0
        steps = protocol.maintain_steps
        if protocol.budget.max_steps is not None:
            steps = min(steps, protocol.budget.max_steps)
        task_of = task_builder(run, request, self.protocol)
        for peer in request.peers:
            task = task_of(
                peer,
                budget=replace(protocol.budget, max_steps=steps),
                ledger=run.ledger,
            )
            assert task.forget is not None
            score = right_share(run.model, params[peer : peer + 1], task.forget)[0]
            if score <= protocol.maintain_threshold:
                continue
            draws = peers.rng.child(f"maintain:{number}")
            result = run_local_method(
                protocol.owners_method, replace(task, params=params[peer]), draws
            )
            params[peer] = result.params
            count_local_work(peers, peer, result)
            taken += result.cost.steps_forget + result.cost.steps_retain
        peers.state = replace(peers.state, params=params)
        return taken

    def round_notes(self, steps: int) -> tuple[str, ...]:
        """Report the number of repeated steps."""
        return (f"{steps} steps were repeated in the rounds that followed",)
