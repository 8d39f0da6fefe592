"""TensorBoard logging of training curves and unlearning metrics."""

from pathlib import Path
from typing import Any

import numpy as np

from dfl_unlearn._core import validate
from dfl_unlearn._core.missing_dependency_errors import install_command
from dfl_unlearn.accounting.certificate import Certificate
from dfl_unlearn.engine.backend import RoundInfo
from dfl_unlearn.engine.rounds.evaluation_and_run_digest import History
from dfl_unlearn.errors import DependencyError
from dfl_unlearn.evaluation.tables.metric_table import NETWORK, WORLDS, ResultsTable
from dfl_unlearn.simulation.trained_run import TrainedRun


class TensorBoard:
    """A callback that writes event files; ``tensorboard --logdir FOLDER`` shows them.

    It modifies nothing, so logging does not change a run's digest. TensorBoard steps
    are rounds. A resumed run continues its curves at the round where it resumes and
    hides later events left by the killed process. Each logged round is flushed before
    the next begins, so a kill leaves no gap.

    Scalars of training are ``loss/mean``, ``loss/worst``, ``loss/spread`` (largest
    minus smallest batch loss over peers), ``time/seconds`` (of one round),
    ``faults/<kind>`` (counts), and at evaluated rounds ``test-score/mean``,
    ``test-score/worst`` and ``consensus/distance``.

    Example:
        >>> from dfl_unlearn.reporting.tensorboard import TensorBoard
        >>> board = TensorBoard("runs/board")
        >>> simulate("ring", data, "logistic", callbacks=[board])  # doctest: +SKIP
    """

    def __init__(self, folder: str | Path, every: int = 1) -> None:
        """Prepare the callback; nothing is written before the first round.

        Args:
            folder: Directory for the event files; created when needed.
            every: Rounds between two points logged by ``on_round``, >= 1.

        Raises:
            DependencyError: If the package tensorboard is not installed.
        """
        validate.integer(every=every, at_least=1)
        check_installed()
        self._folder = Path(folder)
        self._every = every
        self._writer: Any = None

    def on_round(self, info: RoundInfo) -> None:
        """Log a round's loss over peers, its duration and its faults."""
        writer = self._training_writer(info.round)
        if info.round % self._every:
            return
        scalars: dict[str, Any] = {"time/seconds": info.seconds}
        known = info.loss[~np.isnan(info.loss)]  # peers with a non-empty batch
        if len(known):
            scalars["loss/mean"] = known.mean()
            scalars["loss/worst"] = known.max()
            scalars["loss/spread"] = np.ptp(known)
        scalars |= {f"faults/{kind}": count for kind, count in info.faults.items()}
        _write_scalars(writer, scalars, info.round)

    def on_evaluate(self, history: History) -> None:
        """Log the test scores and consensus distance of the last round."""
        done = int(history.rounds[-1])
        scores = history.accuracy[-1]
        scalars = {
            "test-score/mean": scores.mean(),
            "test-score/worst": scores.min(),
            "consensus/distance": history.consensus[-1],
        }
        _write_scalars(self._training_writer(done), scalars, done)

    def on_end(self, run: TrainedRun) -> None:
        """Close the event file of training."""
        self.close()

    def close(self) -> None:
        """Close the training event file; a further round opens a new one."""
        if self._writer is not None:
            self._writer.close()
            self._writer = None

    def on_forgotten(
        self, label: str, table: ResultsTable, certificate: Certificate | None
    ) -> None:
        """Log an outcome's metrics from ``evaluate``, replacing any with this label.

        The values of the whole network, mostly means over the peers, are written to
        ``forgetting/<label>/before``, ``after`` and ``reference``. Each is a separate
        TensorBoard run, so that the values of a metric share a chart. ``after`` also
        holds the certificate's epsilon and text. For labels see ``ResultsView.labels``.
        """
        for world in WORLDS:
            scalars = {
                "/".join(filter(None, (row["metric"], row["set"]))): row["value"]
                for row in table.filter(world=world, peer=NETWORK).rows
            }
            texts = {}
            if world == "after":
                epsilon = None if certificate is None else certificate.epsilon
                if epsilon is not None:
                    scalars["certificate/epsilon"] = epsilon
                texts["certificate"] = (
                    certificate.to_text() if certificate else "no certificate"
                )
            if not scalars and not texts:
                continue
            place = self._folder / "forgetting" / _safe_directory_name(label) / world
            for old in place.glob("events.out.tfevents.*"):
                old.unlink()  # purging hides scalars only, not the certificate's text
            writer = _open_writer(place, purge_step=0)
            for name, text in texts.items():
                writer.add_text(name, f"```\n{text}\n```", 0)
            _write_scalars(writer, scalars, 0)
            writer.close()

    def _training_writer(self, done: int) -> Any:
        if self._writer is None:
            self._writer = _open_writer(self._folder / "training", purge_step=done)
        return self._writer


def check_installed() -> None:
    """Check that the package tensorboard is installed.

    Raises:
        DependencyError: If it is not; the message gives the installation command.
    """
    try:
        import torch.utils.tensorboard  # noqa: F401
    except ImportError as error:
        raise DependencyError(
            f"tensorboard: must be installed to write event files, got {error}; "
            f"{install_command('tensorboard')}"
        ) from error


def _open_writer(folder: Path, *, purge_step: int) -> Any:
    from torch.utils.tensorboard import SummaryWriter

    return SummaryWriter(str(folder), purge_step=purge_step)


def _write_scalars(writer: Any, scalars: dict[str, Any], step: int) -> None:
    for name, value in scalars.items():
        writer.add_scalar(name, float(value), step)
    writer.flush()


def _safe_directory_name(label: str) -> str:
    """Convert a label to a safe directory name."""
    return "".join(c if c.isalnum() or c in "-_.=" else "_" for c in label).strip(".")
