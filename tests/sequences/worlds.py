"""Sequences of events, played in worlds that differ in a few samples.

The noise of two worlds is coupled: a release that the ledger charges to the request
under test gets the same result in both. Whatever still differs afterwards has bypassed
the noise, so it can be found by comparing bits, however small it is.
"""

from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from unittest import mock

import torch
from sequences.events import STEPS, Request
from sequences.settings import trained

from dfl_unlearn.accounting.noise.clip_and_add_noise import GaussianRelease
from dfl_unlearn.engine.messages.log import MessageLog
from dfl_unlearn.engine.personal_state import personalized_params
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.protocols.newton.local_models_variant import (
    NoisedCorrectionVariant,
)
from dfl_unlearn.unlearning.second_world import SecondWorld

ONE_PEER = ("release", "view")


@dataclass(frozen=True)
class World:
    """The samples that differ from the base world, and the request to forget them."""

    changed: tuple = ()
    request_id: str = ""


BASE = World()


@dataclass
class Release:
    stream: str
    value: torch.Tensor
    noised: torch.Tensor
    sensitivity: float
    secure: bool


@dataclass
class Step:
    """A run after an event, and what was observed during the event.

    Attributes:
        first: The run before all events.
        changed: The samples in which its world differs from the base world.
        error: The exception, if the event raised one; ``run`` is then None.
        training_noise: Keys of the noise of private rounds.
        sent_unnoised: Messages that any transport carried before the first release.
        uncoupled: Distance to the base world that noise outside releases has to hide.
    """

    first: object
    changed: tuple = ()
    run: object = None
    outcome: object = None
    error: Exception | None = None
    releases: list = field(default_factory=list)
    training_noise: set = field(default_factory=set)
    sent_unnoised: int = 0
    uncoupled: float = 0.0
    is_hidden: bool = False
    first_model: object = None

    @property
    def models(self):
        return personalized_params(self.run.state.params, self.run.personal)


@contextmanager
def observed(step, base, request_id):
    """Record an event in ``step``; couple its releases with those of ``base``."""
    logs, send, check = [], NoisedCorrectionVariant.send, SecondWorld.check
    release, normal, begin = (
        GaussianRelease.__call__,
        RngTree.normal,
        MessageLog.__init__,
    )

    def begun(self, **fields):
        begin(self, **fields)
        logs.append(self)

    def drawn(self, shape, purpose, **key):
        if purpose == "train-noise":
            step.training_noise.add(self.key(purpose, **key))
        return normal(self, shape, purpose, **key)

    def released(self, value, *, ledger, **fields):
        number, known = len(step.releases), len(ledger.entries)
        if not number:
            step.sent_unnoised = sum(map(len, logs))
        noised = release(self, value, ledger=ledger, **fields)
        entries = ledger.entries[known:]
        if base is not None and number < len(base.releases):
            charged = any(request_id in (entry.about or ()) for entry in entries)
            # A guarantee for one peer pays for that peer's release alone.
            if number and entries[0].scope in ONE_PEER:
                charged = False
            partner = base.releases[number]
            step.is_hidden = bool(charged and self.noise_std)
            if step.is_hidden or partner.value.equal(value):
                noised = partner.noised.clone()
        step.releases.append(
            Release(
                entries[0].stream,
                value.detach().clone(),
                noised.clone(),
                self.sensitivity,
                self.mode == "secure",
            )
        )
        return noised

    def sent(self, peers, correction, noised):
        """The noise of a correction hides one peer's corrected model: the first."""
        models = send(self, peers, correction, noised)
        step.releases[-1] = replace(step.releases[-1], value=correction.rows[0].clone())
        if step.is_hidden:
            # In this order, models that are already equal gain no rounding error.
            models = models + (base.first_model - models[0])
            models[0] = base.first_model
        step.first_model = models[0].clone()
        return models

    def checked(self, outcome):
        """The package's own repetitions publish nothing, and know no coupling."""
        if base is not None:
            return
        with (
            mock.patch.object(GaussianRelease, "__call__", release),
            mock.patch.object(RngTree, "normal", normal),
            mock.patch.object(MessageLog, "__init__", begin),
        ):
            check(self, outcome)

    with (
        mock.patch.object(SecondWorld, "check", checked),
        mock.patch.object(NoisedCorrectionVariant, "send", sent),
        mock.patch.object(GaussianRelease, "__call__", released),
        mock.patch.object(RngTree, "normal", drawn),
        mock.patch.object(MessageLog, "__init__", begun),
    ):
        yield
    if not step.releases:
        step.sent_unnoised = sum(map(len, logs))


def noise_is_outside_releases(step):
    """Whether a certificate relies on noise in training or in the objective."""
    claim = step.outcome.certificate
    if claim is None or not claim.epsilon:
        return False
    names = [assumption.name for assumption in claim.assumptions]
    return not step.releases or "noise in the objective" in names


class Player:
    """Plays sequences in one setting, and remembers the step after each prefix."""

    def __init__(self, setting, place):
        self.setting, self.place, self.steps = setting, place, {}

    def after(self, sequence, world=BASE):
        key = sequence, world
        if key not in self.steps:
            self.steps[key] = self._play(sequence, world)
        return self.steps[key]

    def _play(self, sequence, world):
        if not sequence:
            step = Step(first=None, changed=world.changed)
            with observed(step, None, ""):
                step.first = step.run = trained(self.setting, world.changed)
            return step
        before, event = self.after(sequence[:-1], world), sequence[-1]
        if before.run is None:
            return before
        base = None if world == BASE else self.after(sequence)
        step = Step(first=before.first, changed=world.changed)
        try:
            with observed(step, base, world.request_id):
                if isinstance(event, Request):
                    # Rejections of other sequences must not condition this one.
                    fresh = type(before.run.refusals)()
                    step.outcome = event.outcome(replace(before.run, refusals=fresh))
                else:
                    step.run = STEPS[event](before, self.place)
            if step.outcome is not None:
                self._couple_models(step, base, world)
                step.run = step.outcome.as_run()
        except Exception as error:  # a fault, unless it is one of the package
            step.error = error
        return step

    @staticmethod
    def _couple_models(step, base, world):
        outcome = step.outcome
        if outcome.request.request_id != world.request_id or base.run is None:
            return
        if noise_is_outside_releases(step):
            state = base.outcome.state
            step.uncoupled = float((outcome.state.params - state.params).norm())
            step.outcome = replace(outcome, state=state)
