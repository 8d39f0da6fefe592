"""What the claims of several protocols share: parties, network, convexity, history."""

from collections.abc import Iterable, Sequence

import numpy as np

from dfl_unlearn._base.assumption import Assumption
from dfl_unlearn.accounting.books.entries import EVERYONE, Scope
from dfl_unlearn.accounting.mechanisms import Mechanism
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.messages.exposure import sent_in_training
from dfl_unlearn.engine.messages.transport import Dissemination, multiples
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.engine.tracing.cone import one_hop_a_round
from dfl_unlearn.engine.trainers.theory import gaps
from dfl_unlearn.errors import TopologyError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.topology.graph import Topology


def owners_of(request: ForgetRequest) -> tuple[str, ...]:
    """Return the ledger's names of the peers whose data goes."""
    return tuple(f"peer:{i}" for i in request.peers)


def observers_of(run: TrainedRun, request: ForgetRequest) -> tuple[str, ...]:
    """Return everybody who receives a release but the owners, and the public."""
    others = (i for i in range(run.topology.n) if i not in request.peers)
    return (*(f"peer:{i}" for i in others), "public")


def check_budget(
    run: TrainedRun,
    request: ForgetRequest,
    mechanisms: Iterable[Mechanism],
    scope: Scope,
) -> None:
    """Refuse releases that the budget has no room for, on a copy of the ledger."""
    trial = run.ledger.fork()
    for mechanism in mechanisms:
        trial.charge_owners(
            request.request_id,
            owners_of(request),
            observers_of(run, request),
            mechanism,
            scope=scope,
        )


def covered_observers(run: TrainedRun, request: ForgetRequest) -> tuple[str, ...]:
    """Return who sees what is sent after a request and holds nothing from before.

    - returns: Peers that no influence of the owners' data had reached, and the public:
      whoever begins to listen with the request. A peer that holds a model from before
      is none of them, whatever it sees.
    """
    rounds = training_rounds(run)
    if rounds == 0:
        return ("public",)
    held = {*request.peers, *_reached(run, request.peers, rounds)}
    others = (i for i in range(run.topology.n) if i not in held)
    return (*(f"peer:{i}" for i in others), "public")


def exposure_of(run: TrainedRun, request: ForgetRequest) -> tuple[str, ...]:
    """Return what observers hold from before the request; no claim covers it.

    - returns: Lines for a certificate's ``exposure``: who got how many messages of the
      owners in training, and who can compare a model from before with one from after.
    """
    rounds = training_rounds(run)
    if rounds == 0:
        return (
            "what was sent before the request is not known: the models were not "
            "trained here",
        )
    known = sent_in_training(run.topology, run.config, owners_of(request), rounds)
    parts = []
    if known is None:
        parts.append("the owners sent at their own times; run.messages() lists them")
        known = {}
    if run.topology.server:
        # A strategy of its own may ask some peers only.
        sent = f"up to {rounds}" if "trainer" in gaps(run.config) else rounds
        parts.append(f"every owner sent {sent} to the server, and all got the means")
        known = {}
    if len(known) > 3:
        most = max(max(counts.values(), default=0) for counts in known.values())
        parts.append(f"{len(known)} owners sent up to {most} to each neighbour")
        known = {}
    for owner, counts in known.items():
        most = max(counts.values(), default=0)
        each = f"{most} to each" if len(set(counts.values())) <= 1 else f"up to {most}"
        if counts:
            parts.append(f"{owner} sent {each} of {brief(sorted(counts))}")
    none = "none, there is one peer" if run.topology.n == 1 else "none by the owners"
    lines = [
        f"messages of {rounds} training rounds, sent before the request: "
        + ("; ".join(parts) or none)
        + (
            " (private for any one record: account * of the ledger)"
            if any(entry.owner == EVERYONE for entry in run.ledger.entries)
            else " (no epsilon is attached to them)"
        )
    ]
    if run.topology.server:
        lines.append(
            "the server has seen every peer's own updates and sees all messages after "
            "the request: it is trusted to delete them, and no claim is made against it"
        )
    if run.topology.left:
        lines.append(
            f"{brief(run.topology.left)} left the network earlier, with all that had "
            "been sent there; those messages are not counted above"
        )
    known_to = {
        entry.release_id: entry.request_id
        for entry in run.ledger.entries
        if entry.owner != EVERYONE
        and entry.noise_drawn
        and entry.request_id != request.request_id
    }
    if known_to:
        ids = list(dict.fromkeys(known_to.values()))
        named = ", ".join(ids if len(ids) < 5 else [*ids[:2], "…", ids[-1]])
        releases = "release" if len(known_to) == 1 else "releases"
        requests = "request" if len(ids) == 1 else "requests"
        lines.append(
            f"{len(known_to)} earlier noised {releases}, for {requests} {named}: made "
            "from data that the rows were still in, so nothing here covers that"
        )
    if run.carried_out:
        lines.append(
            "messages of earlier requests were made with these rows and may carry no "
            "noise; who keeps them can compare them with what comes after"
        )
    reached = _reached(run, request.peers, rounds)
    if reached:
        lines.append(
            f"before/after exposure: model released at round {rounds} to "
            f"{brief(reached)}; who keeps it can compare it with what comes after"
        )
    return tuple(lines)


def _reached(run: TrainedRun, owners: Sequence[int], rounds: int) -> list[int]:
    """Return the peers that got a model which some other owner's data had reached."""
    n = run.topology.n
    # An earlier request may have sent what these rows made to everybody.
    changed = run.topology.left or run.carried_out
    if rounds >= n - 1 or changed or not one_hop_a_round(run.config):
        return [i for i in range(n) if len(owners) > 1 or i not in owners]
    found = np.zeros(n, dtype=np.bool_)
    for owner in owners:
        near = run.topology.hops(owner) <= rounds
        near[owner] = False
        found |= near
        if found.all():
            break
    return [int(i) for i in np.flatnonzero(found)]


def training_rounds(run: TrainedRun) -> int:
    """Return the rounds of training behind a state, those after requests left out."""
    return min(run.state.round, run.config.rounds)


def brief(peers: Sequence[int]) -> str:
    """Return peers as words; of many the first, the last and how many."""
    if len(peers) == 1:
        return f"peer {peers[0]}"
    if len(peers) <= 6:
        return f"peers {', '.join(map(str, peers))}"
    return f"peers {peers[0]}, {peers[1]}, … {peers[-1]} ({len(peers)})"


def convexity(model: FlatModel) -> list[Assumption]:
    """Return the two assumptions of a strongly convex objective, held or not."""
    return [
        Assumption(
            name="convex loss",
            value=model.loss_label if model.convex else "not convex",
            source="proven",
            state="held" if model.convex else "violated",
            note="by the model's registered type",
        ),
        Assumption(
            name="strong convexity (lambda)",
            value=model.l2,
            source="proven",
            state="held" if model.convex and model.l2 > 0 else "violated",
            note="the model's l2 term; part of every peer's objective",
        ),
    ]


def stacked_convexity(run: TrainedRun) -> Assumption:
    """Return what bounds the distance of all peers' models to D-SGD's fixed point."""
    return Assumption(
        name="strong convexity (lambda)",
        value=run.model.l2 + run.config.local.weight_decay,
        source="proven",
        note="l2 and weight decay of every peer that takes steps; with a symmetric "
        "mixing matrix the Jacobian I - W + rate H is bounded below by its smallest "
        "eigenvalue with H at this value",
    )


def held_multiples(
    run: TrainedRun, source: int, how: Dissemination, what: str
) -> tuple[str, ...]:
    """Return what a certificate says where peers hold multiples of what was sent."""
    if how != "gossip_average":
        return ()
    held = multiples(run.topology, source, how)
    return (
        f"after {run.topology.mixing_rounds()} rounds of averaging, peer i holds "
        f"N [W^J]_iu times {what}, between {held.min():.6g} and {held.max():.6g}: "
        "numbers of the network alone, so this is post-processing, of the reference "
        "world's release too",
    )


def refuse_single(topology: Topology, protocol: str) -> None:
    """Refuse a network of one peer."""
    if topology.n < 2:
        raise TopologyError(
            f"{protocol}: needs a network of at least 2 peers, got 1; use retrain or "
            "fine-tune on a single model"
        )
