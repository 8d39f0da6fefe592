"""Every protocol on a convex model that others' code has trained.

A claim that follows training step by step would be false there. A new protocol whose
claim holds whatever made the state is added to ``ALLOWED``, with the reason.
"""

from functools import cache

import pytest
from flower.stepping_apps import DATA, MODEL, PEER, ROWS, settings, trained
from flower.test_app_guards import REWIND
from flwr.serverapp.strategy import FedAdam, FedProx

from dfl_unlearn import LocalSteps, simulate, unlearn
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.flower import serve
from dfl_unlearn.unlearning.contracts import unlearners

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("short_walks")]

ALLOWED = {
    # It measures the distance to the retained minimum, and nothing follows its release.
    "newton-fisher alone": "certified",
    "one-shot-newton": "certified",
    "own-models": "certified",
    # It minimizes the retained loss from zero, and reads nothing that training made.
    "fast-retrain": "exact",
    # Others' code trains after the request, and is trusted to leave the rows alone.
    "newton-fisher": "certified_conditional",
    "noisy-fine-tune": "certified_conditional",
    "short-retrain": "certified_conditional",
    "retrain": "certified_conditional",
    # They bound what they release, wherever they start, and list that trust too.
    "certified-removal": "certified_conditional",
    "rr-du": "certified_conditional",
}
PROTOCOLS = {name: name for name in unlearners} | {
    "fine-tune with epsilon": unlearners.build(
        "fine-tune", epsilon=1.0, rounds=20, residual_cap=1.0
    ),
    "newton-fisher alone": unlearners.build("newton-fisher", recovery_rounds=0),
    "r2d at the peer": unlearners.build("at-peer", method=REWIND.method),
    "r2d in the network": REWIND,
}


@cache
def runs():
    plain = settings(local=LocalSteps(batch_size=None))
    return (
        trained(),
        trained(form="cta"),
        simulate("server", DATA, MODEL, settings()),
        serve(FedAdam(), DATA, MODEL, plain),
        serve(FedProx(proximal_mu=1.0), DATA, MODEL, plain),
    )


def statuses(protocol):
    for run in runs():
        for request in (ROWS, PEER):
            try:
                claim = unlearn(run, request, protocol).certificate
            except DflUnlearnError:
                continue
            if claim is not None:
                yield claim.status


@pytest.mark.parametrize("name", PROTOCOLS)
def test_no_claim_rests_on_steps_that_others_took(name):
    claimed = {"exact", "certified", "certified_conditional"}
    found = set(statuses(PROTOCOLS[name])) & claimed
    assert found == ({ALLOWED[name]} if name in ALLOWED else set())
