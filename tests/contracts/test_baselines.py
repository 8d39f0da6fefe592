"""What every registered baseline must do; each on a run that it serves."""

import re
from dataclasses import fields, is_dataclass, replace

import numpy as np
import pytest
import torch
from networks import blobs
from worlds import trained

from dfl_unlearn.accounting.certificate import Certificate
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.unlearning.apply import unlearn
from dfl_unlearn.unlearning.contracts import baselines
from dfl_unlearn.unlearning.support import support_of

REQUESTS = {
    "samples": ForgetRequest.samples(peer=1, indices=[0, 3]),
    "peer": ForgetRequest.whole_peer(2),
    "class": ForgetRequest.class_(1),
}
# baseline -> setting of ``worlds``, where it needs a training of its own
PRIVATE = {"dp-gossip": "private", "langevin": "private, full batches"}
every_baseline = pytest.mark.parametrize("name", baselines.names())
every_kind = pytest.mark.parametrize("kind", REQUESTS)


def run_for(name, dtype="float32"):
    if name in PRIVATE:
        run = trained(PRIVATE[name])
        return simulate("ring", run.data, run.model, replace(run.config, dtype=dtype))
    config = SimulationConfig.plain(rounds=4, evaluate_every=0, dtype=dtype)
    return simulate("ring", blobs([8, 6, 7, 9]), "logistic", config)


def any_served(name):
    kinds = support_of(baselines.build(name)).kinds or REQUESTS
    return next(request for kind, request in REQUESTS.items() if kind in kinds)


def served(name, kind):
    kinds = support_of(baselines.build(name)).kinds
    if kinds is not None and kind not in kinds:
        pytest.skip(f"{name} serves {', '.join(sorted(kinds))}")
    return REQUESTS[kind]


@pytest.mark.matrix
@every_baseline
@every_kind
def test_a_baseline_keeps_the_contract_of_protocols(name, kind):
    run, request = run_for(name), served(name, kind)
    before, entries = run.state.params.clone(), run.ledger.entries
    outcome = unlearn(run, request, name)
    params = outcome.state.params
    assert params.shape == before.shape
    assert params.dtype == before.dtype
    assert params.isfinite().all()
    assert torch.equal(run.state.params, before)
    assert run.ledger.entries == entries
    for field in fields(outcome.cost):
        assert getattr(outcome.cost, field.name) >= 0
    assert outcome.cost.messages == len(outcome.messages)
    gone = outcome.request.mask(run.data)
    np.testing.assert_array_equal(outcome.as_run().data.keep, run.data.keep & ~gone)
    again = unlearn(run_for(name), request, name)
    assert torch.equal(again.state.params, params)
    assert again.certificate == outcome.certificate


@pytest.mark.matrix
@every_baseline
@every_kind
def test_a_claim_is_a_valid_certificate_of_this_request(name, kind):
    outcome = unlearn(run_for(name), served(name, kind), name)
    certificate = outcome.certificate
    if certificate is None:
        return
    assert certificate.request_id == outcome.request.request_id == "r0"
    assert certificate.method == outcome.protocol_name == name
    assert Certificate.from_json(certificate.to_json()) == certificate
    if certificate.status in ("certified", "exact"):
        assert support_of(baselines.build(name)).claim == certificate.status


@every_baseline
def test_a_kind_that_is_not_served_is_refused(name):
    kinds = support_of(baselines.build(name)).kinds or REQUESTS
    run = run_for(name)
    for kind in set(REQUESTS) - set(kinds):
        with pytest.raises(UnsupportedRequestError, match=kind):
            unlearn(run, REQUESTS[kind], name)


@every_baseline
def test_float64_runs_are_served_too(name):
    outcome = unlearn(run_for(name, "float64"), any_served(name), name)
    assert outcome.state.params.dtype == torch.float64


@every_baseline
def test_a_baseline_is_kept_with_its_fields(name, tmp_path):
    from dfl_unlearn.unlearning.storage.outcomes import load_outcomes

    saved = run_for(name).save(tmp_path / "a")
    outcome = unlearn(saved, any_served(name), name, folder=saved.folder)
    (read,) = load_outcomes(saved)
    assert read.protocol == outcome.protocol
    assert read.certificate == outcome.certificate


@every_baseline
def test_a_baseline_says_what_it_is(name):
    assert re.fullmatch(r"[a-z0-9]+(-[a-z0-9]+)*", name)
    assert baselines.help(name)
    assert is_dataclass(baselines.get(name))
    assert baselines.build(name) == baselines.build(name)
