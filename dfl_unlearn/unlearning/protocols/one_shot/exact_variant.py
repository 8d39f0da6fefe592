"""The variant for ``ridge-head``: subtract the forget set's sums and solve again."""

from dataclasses import replace

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.accounting.certificate import Certificate
from dfl_unlearn.accounting.references import EMPTY_POSITIONS, NEVER_HAD
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.engine.rounds.least_squares_backend import solve_ridge
from dfl_unlearn.models.curvature.stored.ridge_integer_sums import RidgeCost, RidgeSums
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.simulation.training.curvature_statistics import Statistics
from dfl_unlearn.unlearning.certificates.exact import certify_exact, keeps_divisors
from dfl_unlearn.unlearning.certificates.shared_assumptions import (
    forget_counts_by_owner,
)
from dfl_unlearn.unlearning.context import ProtocolContext
from dfl_unlearn.unlearning.protocols.one_shot.transfer_to_requester import (
    assign_statistics_holder,
    gather_forget_set_at_requester,
    send_statistics_to_requester,
    statistics_exposure,
)


def subtract_and_solve(peers: ProtocolContext, statistics: Statistics) -> Statistics:
    """Give every peer the retrained model; return the reduced statistics."""
    run, request = peers.run, peers.request
    data, requester = run.data, request.requester
    sums, cost = RidgeSums(**statistics.shared), RidgeCost.of(data)
    send_statistics_to_requester(peers, statistics)
    # X'X and X'Y are integer sums over samples, so subtraction is exact.
    if (
        sums.per_class
        and request.class_id is not None
        and _is_whole_class(run, request)
    ):
        sums = sums.without_class(request.class_id)
    else:
        sums -= RidgeSums.of(data, request.mask(data), per_class=sums.per_class)
        counts = forget_counts_by_owner(run, request)
        if not gather_forget_set_at_requester(
            peers,
            counts,
            sample_bytes=cost.sample_bytes,
            sums_bytes=cost.sums_bytes(sums.per_class),
        ):
            counts = {requester: sum(counts.values())}
        peers.compute({peer: m * cost.cost_per_sample for peer, m in counts.items()})
    theta = solve_ridge(sums, peers.retain, run.model.l2).to(run.state.params.dtype)
    peers.compute({requester: cost.solve})
    reduced = Statistics(shared={"gram": sums.gram, "cross": sums.cross})
    reduced = assign_statistics_holder(peers, reduced)
    peers.adopt(peers.broadcast(requester, theta))
    peers.state = replace(peers.state, round=run.config.rounds)
    return reduced


def _is_whole_class(run: TrainedRun, request: ResolvedRequest) -> bool:
    """Return whether a request names every retained sample of its class."""
    of_class = run.data.store.labels.numpy() == request.class_id
    return bool(((of_class & run.data.keep) == request.mask(run.data)).all())


def ridge_certificate(run: TrainedRun, request: ResolvedRequest) -> Certificate:
    """Return the certificate of ``subtract_and_solve``."""
    return certify_exact(
        run,
        request,
        method="one-shot-newton",
        assumptions=(
            Assumption(
                name="reduced sums",
                value="bitwise identical to those of the retain set",
                source="proven",
                note="they are integers, so subtraction leaves no rounding error; "
                "retraining solves the same system",
            ),
            *run.conditions(request, steps=False),
        ),
        reference=EMPTY_POSITIONS if keeps_divisors(run, request) else NEVER_HAD,
        exposure=statistics_exposure(run, request, "X'X and X'Y"),
        notes=(
            "the numbers of samples that each peer stores and retains are treated as "
            "public",
        ),
    )
