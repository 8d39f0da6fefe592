"""Figure data on the proven privacy loss of the source peer towards the others."""

from dataclasses import dataclass

from dfl_unlearn._core.roster import Position
from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.tracing.pairwise_privacy import (
    PairwiseLoss,
    PairwiseRow,
    one_sample_request,
)


@dataclass(frozen=True, kw_only=True, eq=False)
class PrivacyByPeer:
    """Epsilon of some samples of one peer towards every other peer.

    Attributes:
        loss: The samples, and what is proven about them.
        rows: One per other peer; none if no epsilon is proven.
        samples: The samples in words, e.g. ``one sample``.
    """

    loss: PairwiseLoss
    rows: list[PairwiseRow]
    samples: str

    @property
    def bounds(self) -> list[str]:
        """The distinct bounds that the rows use, with their remarks."""
        return list(dict.fromkeys(row.bound for row in self.rows))


def privacy_by_peer(view: ResultsView) -> PrivacyByPeer:
    """Return the loss of the request, or else of one sample of the source peer.

    The request is shown if it names samples of the source peer alone and has a bound.

    Raises:
        MissingInputError: If the source peer has no samples.
    """
    run, request, source = view.run, view.request, view.source_peer
    if not run.data.retained[source]:
        raise MissingInputError(
            "pairwise-epsilon: must show a peer with samples, got "
            f"{view.called(source)}; choose another with peer="
        )
    loss = None
    if request is not None and request.peers == (source,) and not request.is_held_out:
        loss = PairwiseLoss.of(run, request)
    if loss is None or loss.proven.name == "none":
        loss = PairwiseLoss.of(run, one_sample_request(run, Position(source)))
    size = loss.request.size(run.data)
    return PrivacyByPeer(
        loss=loss,
        rows=[] if loss.proven.name == "none" else loss.rows(),
        samples="one sample" if size == 1 else f"{size:,} samples",
    )
