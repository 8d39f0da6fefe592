"""Sequences that are played in a run folder, which is replayed after every step."""

import shutil
import tempfile
from dataclasses import replace
from pathlib import Path

from sequences.checks import Checker
from sequences.events import STEPS, Request, requests, stored
from sequences.settings import trained
from sequences.worlds import BASE, Player, Step

from dfl_unlearn import ExecutionConfig, commit_outcome, load_run
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.unlearning.storage.state_recovery import resume_and_replay_requests

QUIET = ExecutionConfig(progress=False)
LOSE_THE_PAST = {
    "erasure": "an erased run",
    "settings": "whose settings were changed",
    "replacement": "whose models or samples were replaced",
}
"""The events after which a folder lacks what a replay needs, and how it says so."""


class CommittingPlayer(Player):
    """Commits each request, so that the folder holds the whole sequence.

    A step's ``outcome`` belongs to the run before it. The events that commit it, with
    or without checkpoints, therefore take the place of the first commit.
    """

    def _play(self, sequence, world):
        assert world == BASE
        if not sequence:
            run = stored(trained(self.setting), self.place)
            return Step(first=run, run=run)
        before, event = self.after(sequence[:-1]), sequence[-1]
        if before.run is None:
            return before
        step = Step(first=before.first)
        try:
            if isinstance(event, Request):
                step.outcome = event.outcome(stored(before.run, self.place))
                own = stored(step.outcome.run, self.place)
                step.run = commit_outcome(
                    replace(step.outcome, run=own), give_up_privacy=True
                )
            else:
                step.run = STEPS[event](before, self.place)
        except Exception as error:  # a fault, unless it is one of the package
            step.error = error
        return step


class ReplayChecker(Checker):
    """Loses the models after each step, and requires that a replay restores them."""

    def _faults(self, sequence, step):
        if step.run is None:
            yield from super()._faults(sequence, step)
            return
        with tempfile.TemporaryDirectory(dir=self.player.place) as scratch:
            yield from self._faults_of_replay(
                step.run, without_models(step.run, scratch)
            )

    def _faults_of_replay(self, run, folder):
        try:
            resume_and_replay_requests(
                folder, data=run.data, model=run.model, execution=QUIET
            )
        except DflUnlearnError as error:
            self.counts["not replayed"] += 1
            if not any(cause in str(error) for cause in causes_of_refusal(run)):
                yield f"no replay: {error}".replace(str(folder), "")
            return
        self.counts["replayed"] += 1
        restored = load_run(folder, data=run.data, model=run.model)
        if not restored.state.params.equal(run.state.params):
            yield "the replay gives other models"
        if restored.events != run.events or restored.ledger.head != run.ledger.head:
            yield "the replay changes the events or the ledger"


def without_models(run, place):
    """Return a copy of a run's folder that lacks the final state and checkpoints."""
    folder = Path(tempfile.mkdtemp(dir=place), "run")
    if run.folder is None:
        run.save(folder)
    else:
        shutil.copytree(run.folder, folder)
    (folder / "state" / "final.safetensors").unlink()
    shutil.rmtree(folder / "ckpt", ignore_errors=True)
    return folder


def causes_of_refusal(run):
    """Return the true reasons that an error may give for not replaying a run."""
    causes = [LOSE_THE_PAST[x.kind] for x in run.events if x.kind in LOSE_THE_PAST]
    if any(not run.data.keep[run.data.rows(x.peer)].all() for x in run.joins):
        causes.append("which joined")
    if any(entry.noise_mode == "secure" for entry in run.ledger.entries):
        causes.append("drew secure noise")
    return causes


def with_default_rounds():
    """Return the requests whose protocols take their rounds from the run's history."""
    defaults = ("recovery_rounds=None", "rounds=None", "named salun")
    return [x for x in requests() if x.kind == "samples" and x.options in defaults]


def after_added_rounds(later):
    """Return sequences in which further training has absorbed a protocol's rounds."""
    first = next(x for x in requests() if x.family == "fine-tune" and x.plain)
    return [(first, "train", each) for each in later]
