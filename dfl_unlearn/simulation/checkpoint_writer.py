"""Writing of metrics and checkpoints to a run folder during training."""

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from dfl_unlearn._core.graceful_shutdown import StoppedError, defer_signals
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.engine.config import ExecutionConfig
from dfl_unlearn.engine.rounds.evaluation_and_run_digest import Evaluated
from dfl_unlearn.errors import ResourceError, StalledError
from dfl_unlearn.simulation.folder.checkpoint import (
    RunIdentity,
    Written,
    write_checkpoint,
)
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.folder.topology_and_history import round_metrics_record
from dfl_unlearn.simulation.training.checkpointer_interface import (
    Checkpointer,
    TakeSnapshot,
)

CHECKPOINT_SECONDS = 30.0
"""Seconds of training between checkpoints if ``checkpoint_every`` is ``auto``."""


class CheckpointWriter(Checkpointer):
    """The ``Checkpointer`` that writes metrics and checkpoints to a run folder."""

    def __init__(
        self,
        execution: ExecutionConfig,
        *,
        folder: RunFolder,
        identity: RunIdentity,
        ledger: PrivacyLedger,
    ) -> None:
        """Prepare to start or resume training in ``folder``, which must be locked."""
        super().__init__(execution)
        self._folder, self._identity, self._ledger = folder, identity, ledger
        self._resume_hint = f"resume with: dfl-unlearn resume {folder.root}"
        self._spent, self._rounds = 0.0, 0
        self._kept: int | None = None
        self._states: Written = {}
        self._written = {
            _row_identity(row) for row in folder.records() if row.get("type") == "round"
        }

    @contextmanager
    def add_resume_hints_to_errors(self) -> Iterator[None]:
        """Add the resume command to interruptions and failures of the engine."""
        try:
            yield
        except StoppedError as stop:
            text = str(stop)
            if self._resume_hint not in text:
                text = f"{text}; {self._resume_hint}"
            raise StoppedError(stop.signum, text) from None
        except StalledError as error:
            raise StalledError(self._with_resume_hint(error)) from error.__cause__
        except ResourceError as error:
            if type(error) is not ResourceError:  # an error of the folder itself
                raise
            raise ResourceError(self._with_resume_hint(error)) from error.__cause__

    def deferred_signals(self) -> AbstractContextManager[None]:
        """Postpone signals to the end of the round, so that it can be saved."""
        return defer_signals()

    def on_evaluate(self, row: Evaluated) -> None:
        """Append a round's metrics, unless they were written before an interruption.

        Other scores for the same round, as in an extended run, supersede earlier ones.
        """
        record = round_metrics_record(*row)
        if (identity := _row_identity(record)) not in self._written:
            self._folder.append(record)
            self._written.add(identity)

    def _save_if_due(
        self, done: int, seconds: float, snapshot: TakeSnapshot, *, stopping: bool
    ) -> None:
        self._spent, self._rounds = self._spent + seconds, self._rounds + 1
        if self._kept is None:
            self._kept = done - 1
        if stopping or done - self._kept >= self._checkpoint_interval():
            write_checkpoint(
                self._folder,
                snapshot(),
                self._identity,
                ledger=self._ledger.head,
                keep=self._execution.keep,
                written=self._states,
            )
            self._kept = done

    def _checkpoint_interval(self) -> int:
        every = self._execution.checkpoint_every
        if every != "auto":
            return every
        mean = max(self._spent / self._rounds, 1e-9)
        return max(1, round(CHECKPOINT_SECONDS / mean))

    def _with_resume_hint(self, error: Exception) -> str:
        text = str(error)
        if self._resume_hint in text:
            return text
        return (
            f"{text.removesuffix('.')}. Rounds up to the last checkpoint are saved; "
            f"{self._resume_hint}"
        )


def _row_identity(record: Mapping[str, Any]) -> tuple[int, int]:
    return int(record["round"]), hash(repr(record.get("accuracy")))
