"""The comparison of protocols on a stream of requests, in memory or in a run folder."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.atomic_write import make_folder, write_file
from dfl_unlearn._core.notes import Note
from dfl_unlearn._core.text_table import TextTable
from dfl_unlearn._core.wording import counted
from dfl_unlearn.data.request_description import describe_request
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.evaluation.stream_results import STREAMS, StreamResults
from dfl_unlearn.experiment.definition import Experiment
from dfl_unlearn.experiment.request_streams import StreamPlan, serve_stream
from dfl_unlearn.experiment.run_unlearning import Refusal
from dfl_unlearn.experiment.shared_evaluation import shared_stream_reference
from dfl_unlearn.reporting.inline_display import DisplayedPath
from dfl_unlearn.reporting.results.comparison_rows import Column, Row
from dfl_unlearn.reporting.results.merged_trials import (
    merge_trials,
    without_repeated_reference,
)
from dfl_unlearn.reporting.results.request_words import describe_stored_requests
from dfl_unlearn.reporting.results.row_frames import refuse_samples, rows_to_frame
from dfl_unlearn.reporting.results.rows_as_text import Export, table_columns, text_table
from dfl_unlearn.reporting.results.stream_trials import (
    NO_PEERS,
    step_rows,
    steps_to_frame,
    stream_trials,
)
from dfl_unlearn.reporting.results.sweep_table_export import frame_to_csv
from dfl_unlearn.reporting.results.table_export import ExportableTable
from dfl_unlearn.reporting.results.table_notes import select_notes
from dfl_unlearn.reporting.results.trial import Trial
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.folder.stale_runs import check_destination
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.simulation.training_cache.shared_training_index import TrainingIndex
from dfl_unlearn.unlearning.contracts import Outcome, UnlearningProtocol

if TYPE_CHECKING:
    import pandas as pd

    from dfl_unlearn.reporting.plots.paper.figure import PaperFigure


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class StreamComparison(ExportableTable):
    """The result of ``compare`` on a list of requests: print it, or plot ``requests``.

    Each protocol has served the requests in order, from its own last outcome. The
    reference is the same stream as ``retrain`` serves it. ``comparison["rr-du"]`` is
    that protocol's last outcome.

    A step is scored directly after its request, on the trained run's test set. Its
    forget set consists of everything that the stream has forgotten so far. Its costs
    are those of all requests so far, without the rounds between them, and its guarantee
    is the weakest of theirs, as these stand then. Its ε and δ are the largest of one
    request, and do not bound the requests together. The table shows the last step. A
    protocol that refused a request has no scores there, and its costs up to the refusal
    are marked as lower bounds.

    The ``capacity`` counts the requests that a protocol served before it first refused
    one, or first fell behind retraining in test accuracy on the remaining classes. A
    loss of two points, or 10 % of another score, is checked against up to nine further
    retrainings with other randomness. It counts if it holds against each of them, and
    is outside their prediction interval. They spend none of the run's privacy budget.
    The capacity is a lower bound if the stream or the reference ends first. It does not
    say how well a protocol forgets, so read it together with the guarantee.

    In a sweep, the mean capacity is a lower bound if any seed's is, and the range then
    replaces the standard deviation: 0 and ``at least 7`` give ``at least 3.5 (0 to
    7+)``. Error bars and ``capacity-std`` count such a seed as 7. The cause and the
    request are those of the seed that ended first.

    A record that is only in the test set is served as ``unlearn`` serves it.

    Attributes:
        results: The steps of all protocols.
        run: The trained run, unchanged; None if the results were read from a folder.
        outcomes: The last outcome of each protocol that has one, by name.
        refusals: The errors that ended a protocol's stream.
        requests: A description of each request.
        folder: The run folder that the results were read from, or None.

    Example:
        >>> from dfl_unlearn import ForgetRequest, PeerData, compare, simulate
        >>> data = PeerData.load("digits", peers=4)
        >>> run = simulate("ring", data, "logistic", rounds=2)
        >>> stream = [ForgetRequest.whole_peer(peer) for peer in (3, 1)]
        >>> steps = compare(run, stream, "retrain").to_frame(steps=True)
        >>> steps[["protocol", "step", "claim"]].values.tolist()
        [['retrain', 1, 'exact'], ['retrain', 2, 'exact']]
    """

    results: StreamResults
    run: TrainedRun | None = None
    outcomes: Mapping[str, Outcome] = field(default_factory=dict)
    refusals: tuple[Refusal, ...] = ()
    requests: tuple[str, ...] = ()
    folder: Path | None = None

    @classmethod
    def of(cls, folder: str | Path) -> "StreamComparison":
        """Read the run folder of an experiment with a stream; it holds no outcomes."""
        results, root = StreamResults.read(RunFolder(folder)), Path(folder)
        return cls(
            results=results, requests=describe_stored_requests(root), folder=root
        )

    def __getitem__(self, name: str) -> Outcome:
        """Return the outcome of the last request that a protocol served."""
        errors = {refusal.protocol: refusal.error for refusal in self.refusals}
        if name in errors and name not in self.outcomes:
            raise errors[name]
        validate.one_of(tuple(self.outcomes), name=name)
        return self.outcomes[name]

    def _ipython_key_completions_(self) -> list[str]:
        return list(self.outcomes)

    @cached_property
    def stream_trials(self) -> tuple[Trial, ...]:
        """One trial per protocol, with its steps."""
        blank = Trial(method="", seed=0)
        return tuple(stream_trials(self.results, blank))

    @cached_property
    def _rows(self) -> tuple[Row, ...]:
        return merge_trials(self.stream_trials)

    @property
    def _columns(self) -> list[Column]:
        units = self.results.units
        return [
            Column.of(name, units[name]) for name in self.results.named if name in units
        ]

    @property
    def notes(self) -> tuple[Note, ...]:
        """The notes below the table, each with a ``kind`` and a ``short`` form."""
        absent = [x for x in self.results.named if x not in self.results.units]
        missing = (Note(f"{name} cannot be measured here.") for name in absent)
        return *missing, *select_notes({"": self._rows})

    def to_frame(
        self, *, steps: bool = False, peers: bool = False, samples: bool = False
    ) -> "pd.DataFrame":
        """Return the table, indexed by ``protocol``, or else all steps.

        Args:
            steps: Whether to return a row for each protocol and request that it served.
            peers: Must be False, since a stream keeps only the means over the peers.
            samples: Must be False too.

        Returns:
            The columns of a comparison's frame. The table adds ``capacity``,
            ``capacity-is-lower-bound`` and ``requests-served``, and its ``reason`` says
            why a stream ended. A finite capacity has its ``capacity-cause``, which is
            ``fell behind`` or ``refused``, and the number of the request that ended it,
            ``capacity-request``. If a stream stopped, each cost has a column such as
            ``cost-payload-bytes-is-lower-bound``, and the time has
            ``time-is-lower-bound``. The steps add:

            - ``protocol``, ``step`` (from 1) and ``round``.
            - ``forget-size`` (of this request) and ``forgotten`` (so far), in samples.
            - ``reference-<metric>``: the reference's scores and costs at that step.
            - ``epsilon-spent``: the largest ε of a forget set. That is its account in
              the ledger, which can exceed ``epsilon``, since that covers only the
              present models. ``dp-gossip`` charges no account, so it is the ε of its
              certificate, which no budget limits. It is infinite unless all guarantees
              stand.
            - ``retained-epsilon``, which is NaN without private training, and
              ``budget-left``, the least ε that is left in any account.

        Raises:
            InvalidArgumentError: For ``peers``; an outcome's frame has each peer.
        """
        validate.of_type(bool, steps=steps, peers=peers)
        refuse_samples(samples=samples)
        if peers:
            raise InvalidArgumentError(NO_PEERS)
        if steps:
            return steps_to_frame(step_rows(self.stream_trials), pooled=False)
        metrics = [c.metric for c in table_columns([self._rows], self._columns)]
        frame = rows_to_frame(self._rows, metrics, pooled=False)
        frame["name"] = [row.name for row in self._rows]
        return frame.set_index(frame["method"].rename("protocol"))

    def plot(self, path: str | Path | None = None, **options: Any) -> "PaperFigure":
        """Draw the figure ``requests``; see ``ProtocolComparison.plot``."""
        from dfl_unlearn.reporting.plots import plot

        figure: PaperFigure = plot(self, **options)
        if path is not None:
            figure.save(path)
        return figure

    def write_report(self, path: str | Path) -> Path:
        """Write an HTML report with the table, the steps and the guarantees."""
        from dfl_unlearn.reporting.html.streams import stream_page
        from dfl_unlearn.reporting.html.text_formatting import (
            setup_line,
            stored_setup_line,
        )

        rows = without_repeated_reference(self._rows)
        stored = filter(None, [self.folder])
        setup = setup_line(self.run) if self.run else stored_setup_line(stored)
        page = stream_page(self._text_table(), rows, self.requests, setup)
        if self.run is not None:  # before its folder is made
            check_destination(self.run, Path(path))
        make_folder(Path(path).parent)
        is_private = self.results.epsilon_before is not None
        write_file(Path(path), page.encode(), private=is_private)
        return DisplayedPath(path)

    def _text_table(
        self,
        metrics: Iterable[str] | None = None,
        *,
        printed: bool = False,
        export: Export | None = None,
    ) -> TextTable:
        sizes = self.results.sizes
        what = f"{counted(len(sizes), 'request')} in turn"
        title = f"After {what} ({counted(sum(sizes), 'sample')} in all)"
        sections = [(title, without_repeated_reference(self._rows))]
        return text_table(
            sections, self._columns, self.notes, metrics=metrics, export=export
        )

    def _rows_by_setting(self) -> list[tuple[dict[str, str], Sequence[Row]]]:
        return [({}, self._rows)]

    def _write(self, path: Path, content: bytes) -> None:
        if self.run is not None:
            check_destination(self.run, path)
        super()._write(path, content)

    def _crashed(self) -> list[str]:
        return [stream.name for stream in self.results.protocols if stream.crashed]


def compare_streams(
    plan: StreamPlan, protocols: Sequence[UnlearningProtocol], names: Sequence[str]
) -> StreamComparison:
    """Serve a stream in memory; without ``names``, the protocols get the usual ones."""
    results, streams = serve_stream(plan, protocols, names)
    ends = {x.name: own for x, own in zip(results.protocols, streams, strict=True)}
    labels, data = plan.run.topology.labels, plan.run.data
    return StreamComparison(
        results=results,
        run=plan.run,
        requests=tuple(describe_request(x, labels, data) for x in plan.resolved),
        outcomes={name: own.outcome for name, own in ends.items() if own.outcome},
        refusals=tuple(
            Refusal(request_id=str(len(own.steps) + 1), protocol=name, error=own.error)
            for name, own in ends.items()
            if own.error is not None
        ),
    )


def run_stream(
    experiment: Experiment,
    run: TrainedRun,
    folder: RunFolder,
    index: TrainingIndex | None,
    tell: Callable[[str], None],
) -> None:
    """Serve an experiment's stream unless its folder has the results, and report them.

    The models of its steps are neither stored nor released. After a kill, the stream
    therefore starts again from the trained run, with the same noise.
    """
    assert experiment.stream is not None
    if not folder.path(STREAMS).is_file():
        tell(f"serving a stream of {counted(len(experiment.forget), 'request')}")
        plan = StreamPlan(
            run=run,
            requests=experiment.forget,
            rounds_between=experiment.stream.rounds_between,
            metrics=experiment.evaluation.named,
            standard=experiment.evaluation.metrics == "default",
            reference=experiment.evaluation.reference,
            execution=experiment.execution,
        )
        shared = None
        if index is not None:
            shared = shared_stream_reference(experiment, run, folder, index)
        results, streams = serve_stream(plan, experiment.unlearning, (), shared)
        for stream, own in zip(results.protocols, streams, strict=True):
            if stream.crashed and own.error is not None:
                raise own.error
        with folder.locked():
            check_destination(run, folder.root)
            results.write(folder)
    result = StreamComparison(results=StreamResults.read(folder), run=run)
    make_folder(folder.path("tables"))
    result.to_csv(folder.path("tables/metrics.csv"))
    result._write(
        folder.path("tables/steps.csv"), frame_to_csv(result.to_frame(steps=True))
    )
    formats = [kind for kind in experiment.report.figures if kind not in ("gif", "mp4")]
    for kind in formats if any(x.steps for x in result.results.protocols) else ():
        make_folder(folder.path("figures"))
        result.plot(folder.path(f"figures/requests.{kind}"))
