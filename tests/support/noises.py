"""What an outcome keeps from its certificate: the noise and the measured numbers."""

import pytest
from torch import Tensor

from dfl_unlearn.accounting.noise import clip_and_add_noise
from dfl_unlearn.unlearning import attempt
from dfl_unlearn.unlearning.contracts import Outcome


def noise_of(
    outcome: Outcome, shape: tuple[int, ...] | None = None, at: int = 0
) -> Tensor:
    """The noise, of deviation 1, of the at-th distinct release for its request.

    Without a shape it is that of one model.
    """
    releases = {
        entry.release_id: entry
        for entry in outcome.ledger.entries
        if entry.request_id == outcome.request.request_id
    }
    entry = list(releases.values())[at]
    return clip_and_add_noise.simulated_unit_noise(
        entry,
        shape or (outcome.run.model.size,),
        outcome.run.rng.within(outcome.branch),
    )


def share_noise(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give all attempts the same noise, so that their outcomes can be compared."""
    monkeypatch.setattr(attempt, "attempt_branch", lambda *_: "")
    monkeypatch.setattr(
        clip_and_add_noise,
        "simulated_unit_noise",
        lambda entry, shape, rng: rng.normal(shape, "unlearn-noise", draw=entry.draw),
    )


def measured(outcome: Outcome, name: str) -> float:
    """The number behind a constant that the certificate only says to hold."""
    assert outcome.certificate is not None
    assert outcome.evidence is not None
    (shown,) = [a for a in outcome.certificate.assumptions if a.name == name]
    assert (shown.value, shown.source, shown.state) == ("held", "set", "held")
    (found,) = [a for a in outcome.evidence.measured if a.name == name]
    assert found.source == "measured"
    return float(found.value)
