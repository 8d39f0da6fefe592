"""What the ledger says is never less than what observers can really tell.

On ridge regression everything is known in closed form. A release is its value plus
Gaussian noise, so what all releases together tell of a request's rows is one Gaussian
comparison: the root of the sum of (shift / noise)^2, with the shift of each between the
network as it is and one that never had the rows, given that all earlier releases were
the same. The other network is simulated beside it: it releases the exact minimizer when
the request is made, and goes on from there by the protocol's own code.
"""

import itertools
import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from worlds import watching

from dfl_unlearn.accounting.gaussian import gaussian_epsilon
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.merge_requests import coalesce
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.errors import ResidualExceedsCapError
from dfl_unlearn.models.zoo import models
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.unlearning.apply import unlearn
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import NewtonFisher
from dfl_unlearn.unlearning.protocols.newton.variant_base_class import UNNOISED
from dfl_unlearn.unlearning.protocols.one_shot.one_shot_newton import OneShotNewton

DELTA = 1e-5
# Damped steps end just under the cap, which is as far off as a release may ever be.
NEAR_THE_CAP = NewtonFisher(
    residual_cap=1e-2, damping=40.0, newton_steps_max=10_000, recovery_rounds=0
)


def ask(peer, row=0, name=""):
    return ForgetRequest.samples(peer=peer, indices=[row], request_id=name)


SEQUENCES = {
    "one owner": [ask(0, 0, "a"), ask(0, 1, "b"), ask(0, 2, "c")],
    "other owners": [ask(0, 0, "a"), *(ask(j, 0, f"r{j}") for j in range(1, 6))],
    "coalesced": [ask(0, 0, "a"), (ask(1, 0, "b"), ask(0, 1, "c")), ask(2, 0, "d")],
}


def trained():
    """A network in which only rows of peer 0 differ from the others.

    What other peers forget moves no target, so a secret state stays where it was.
    """
    peers = [(np.full((4, 1), 0.01), np.full(4, 100.0)) for _ in range(7)]
    peers[0][1][:3] = 2000.0
    data = PeerData.from_tensors(peers, test=peers[-1])
    model = models.build("linear", input_shape=(1,), l2=1.0, bias=False)
    local = LocalSteps(batch_size=None, learning_rate=0.1)
    config = SimulationConfig.plain(rounds=60, dtype="float64", local=local)
    return simulate("complete", data, model, config)


def minimizer(run, data):
    """Ridge regression on what is kept, peers weighing alike: written out."""
    top = bottom = 0.0
    for peer in range(data.n):
        rows = data.local(peer)
        if not len(rows):
            continue
        x, y = rows.inputs.numpy()[:, 0], rows.labels.numpy()
        top += (x * y).mean() / data.n
        bottom += (x * x).mean() / data.n
    return top / (bottom + run.model.l2)


def carried_out(run, request, protocol):
    """Return the outcome, the value before the noise and the noise's deviation."""
    with watching() as seen:
        outcome = unlearn(run, request, protocol)
    ((value, _, _),) = seen.releases
    return outcome, float(value.reshape(-1)[0]), outcome.certificate.noise_std


def truth(requests, protocol, refused=False):
    """Return the ledger, and request -> epsilon of all releases that hide its rows."""
    run, shadows, told = trained(), {}, {}
    for request in requests:
        if isinstance(request, tuple):
            request = coalesce(request, run.data)
        if refused:
            low = replace(protocol, residual_cap=1e-16, newton_steps_max=3)
            with pytest.raises(ResidualExceedsCapError):
                unlearn(run, request, low)
        outcome, value, std = carried_out(run, request, protocol)
        for name, (shadow, known) in list(shadows.items()):
            other, beside, _ = carried_out(shadow, request, protocol)
            shadows[name] = same_release(other, outcome), known
            told[name].append((value - beside) / std)
        name = outcome.request.request_id
        exact = minimizer(run, run.data.without(outcome.request))
        told[name] = [(value - exact) / std]
        slots = dict(outcome.state.slots)
        if UNNOISED in slots:
            slots[UNNOISED] = torch.full_like(slots[UNNOISED], exact)
        state = replace(outcome.state, slots=slots)
        shadows[name] = replace(outcome, state=state).as_run(), None
        run = outcome.as_run()
    return outcome.ledger, {
        name: gaussian_epsilon(math.hypot(*shifts), DELTA)
        for name, shifts in told.items()
    }


def same_release(other, outcome):
    """Go on in the other world as if it had released the same."""
    state = replace(other.state, params=outcome.state.params)
    return replace(other, state=state).as_run()


@pytest.mark.matrix(every=5)
@pytest.mark.long
@pytest.mark.parametrize("refused", [False, True], ids=["", "after a refusal"])
@pytest.mark.parametrize("policy", ["published_state", "secret_state"])
@pytest.mark.parametrize("sequence", SEQUENCES)
def test_no_observer_can_tell_more_than_the_ledger_says(sequence, policy, refused):
    protocol = replace(NEAR_THE_CAP, state_policy=policy)
    ledger, told = truth(SEQUENCES[sequence], protocol, refused)
    most = 0.0
    for name, real in told.items():
        owners = {e.owner for e in ledger.entries if name in e.about}
        assert owners
        for owner, observer in itertools.product(owners, ("public", "peer:6")):
            said = ledger.epsilon(owner, observer, DELTA, request=name)
            assert real <= said <= ledger.epsilon(owner, observer, DELTA)
            most = max(most, real / said)
    assert most > 0.8  # the ledger does not say much more than is true, either


@pytest.mark.long
@pytest.mark.parametrize("sequence", SEQUENCES)
def test_the_ledger_covers_steps_from_one_stored_hessian(sequence):
    """Every release is within the cap of its target, so each may tell of all before."""
    run, protocol, shifts = trained(), OneShotNewton(residual_cap=1e-2), []
    for request in SEQUENCES[sequence]:
        if isinstance(request, tuple):
            request = coalesce(request, run.data)
        outcome, value, std = carried_out(run, request, protocol)
        run = outcome.as_run()
        assert abs(value - minimizer(run, run.data)) <= protocol.residual_cap
        shifts.append(protocol.residual_cap / std)
        worst = gaussian_epsilon(math.hypot(*shifts), DELTA)
        said = run.ledger.epsilon("peer:0", "public", DELTA, request="a")
        assert worst <= said < 1.2 * worst


@pytest.mark.long
def test_published_state_costs_an_earlier_request_nothing_more():
    ledger, told = truth(SEQUENCES["other owners"], NEAR_THE_CAP)
    assert 0.9 < told["a"] < 1
    assert ledger.epsilon("peer:0", "public", DELTA) == pytest.approx(1.0)
    secret = replace(NEAR_THE_CAP, state_policy="secret_state")
    ledger, told = truth(SEQUENCES["other owners"], secret)
    assert told["a"] > 2.4
    assert ledger.epsilon("peer:0", "public", DELTA) >= told["a"]


def test_releases_that_rows_were_still_in_are_counted_as_such():
    run = trained()
    tried = unlearn(run, ask(0, 0, "a"), NEAR_THE_CAP)
    other = unlearn(run, ask(0, 1, "b"), NEAR_THE_CAP)
    then = unlearn(tried.as_run(), ask(0, 1, "b"), NEAR_THE_CAP)
    rows = {r.request: r for r in then.ledger.table(observer="public")}
    assert {name: row.exposed for name, row in rows.items()} == {"a": 0, "b": 1}
    assert "1 earlier noised release, for request a" in then.certificate.to_text()
    # Two trials on one run, put together: each has the other's rows in it.
    both = tried.ledger.merge(other.ledger)
    rows = both.table(observer="public")
    assert [(row.request, row.releases, row.exposed) for row in rows] == [
        ("a", 1, 1),
        ("b", 1, 1),
    ]
