"""A noise vector belongs to one release: no two of any run share one, or a multiple.

Whoever has two releases with the same noise takes their difference, and nothing is
hidden. So everything that a run releases, in a sequence of requests or in attempts side
by side, goes into one register here.
"""

from dataclasses import replace

import pytest
import torch
from contracts.test_two_worlds import ENTRIES
from worlds import SETTINGS, asked_in, owner_in, trained, watching

from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.apply import unlearn
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import NewtonFisher

pytestmark = pytest.mark.usefixtures("short_walks")

PLAIN = NewtonFisher(recovery_rounds=0)
OTHERS = {
    "another epsilon": replace(PLAIN, epsilon=0.5),
    "another cap": replace(PLAIN, residual_cap=1e-2),
    "the same noise, other steps": replace(PLAIN, newton_steps=4),
    "the same noise, another way": replace(PLAIN, dissemination="flood"),
}


class Register:
    """All noise that was drawn, by direction; the same release may come again."""

    def __init__(self):
        self.known = {}

    def add(self, seen):
        for value, _, noise in seen.releases:
            flat = noise.reshape(-1)
            flat = flat / flat.norm() * torch.sign(flat[flat.abs().argmax()])
            key = tuple(round(float(x), 9) for x in flat[:6])
            assert torch.equal(self.known.setdefault(key, value), value), "shared noise"

    def forget(self, run, request, protocol):
        with watching() as seen:
            outcome = unlearn(run, request, protocol)
        self.add(seen)
        return outcome


def check_attempts(changes=OTHERS):
    """Side by side on one run: other fields, other rows, and once more the same."""
    register, run, request = Register(), trained("usual"), asked_in("usual")
    for protocol in (PLAIN, *changes.values(), PLAIN):
        register.forget(run, request, protocol)
    for rows in ([1], [2], [0, 1]):
        register.forget(run, ForgetRequest.samples(peer=1, indices=rows), PLAIN)
    assert len(register.known) == 1 + len(changes) + 3


def test_attempts_side_by_side_have_noise_of_their_own():
    check_attempts()


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize("setting", SETTINGS)
def test_requests_in_a_row_have_noise_of_their_own(setting):
    """By every entry that serves them, each after every other."""
    register = Register()
    for protocol in ENTRIES.values():
        run = trained(setting)
        for row in (0, 1, 2):
            request = ForgetRequest.samples(peer=owner_in(setting), indices=[row])
            try:
                run = register.forget(run, request, protocol).as_run()
            except DflUnlearnError:
                break  # it does not serve this training, or no second request
    assert len(register.known) > 1


def test_two_ways_to_one_state_lead_to_other_noise():
    """The same second request after requests that left no trace in the ledger."""
    register, run = Register(), trained("usual")
    first, second = (ForgetRequest.samples(peer=1, indices=[k]) for k in (0, 1))
    for before in ("fine-tune", "retrain"):
        after = unlearn(run, first, before).as_run()
        register.forget(after, second, PLAIN)
    assert len(register.known) == 2


def test_private_rounds_after_a_request_have_noise_of_their_own(monkeypatch):
    run, request = trained("private"), asked_in("private")
    drawn, normal = [], RngTree.normal

    def noted(self, shape, purpose, **key):
        noise = normal(self, shape, purpose, **key)
        if purpose == "train-noise":
            drawn.append(noise.reshape(-1)[:8].tolist())
        return noise

    monkeypatch.setattr(RngTree, "normal", noted)
    for epsilon in (1.0, 0.5):
        protocol = NewtonFisher(epsilon=epsilon, recovery_rounds=2)
        unlearn(run, request, protocol)
    assert len(drawn) >= 4
    assert len({tuple(vector) for vector in drawn}) == len(drawn)
