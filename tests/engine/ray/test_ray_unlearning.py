"""Retraining and long gossip run on the workers of a request's execution."""

import pytest
from ray_faults import inject

import dfl_unlearn as dfl
from dfl_unlearn.engine.ray import runtime
from dfl_unlearn.engine.ray.backend import RayBackend

RAY = dfl.ExecutionConfig(engine="ray", workers=3)
REQUEST = dfl.ForgetRequest.samples(5, [0, 4, 9])
REWIND = dfl.AtPeer(method="original", reentry="rewind_network")
PROTOCOLS = ["retrain", "short-retrain", REWIND, dfl.FineTune(rounds=20)]


def trained(*faults):
    data = dfl.PeerData.load("digits", 8, "dirichlet")
    config = dfl.SimulationConfig.plain(
        rounds=20,
        block_peers=4,
        local=dfl.LocalSteps(momentum=0.9),
        faults=dfl.FaultPlan(models=faults),
    )
    return dfl.simulate("ring", data, "mlp", config)


def recorded(monkeypatch, owner, name):
    """Return the list of the first arguments of all later calls."""
    calls, original = [], getattr(owner, name)

    def record(first, *arguments, **options):
        calls.append(first)
        return original(first, *arguments, **options)

    monkeypatch.setattr(owner, name, record)
    return calls


@pytest.mark.long
@pytest.mark.parametrize("lossy", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_one_ray_serves_a_comparison_although_a_worker_dies(lossy, monkeypatch, caplog):
    run = trained(*[dfl.MessageLoss(p=0.2)] * lossy)
    inline = dfl.compare(run, REQUEST, PROTOCOLS, reference=not lossy)
    sessions = recorded(monkeypatch, runtime, "_start_session")
    backends = recorded(monkeypatch, RayBackend, "start")
    inject(monkeypatch, f"worker:{5 if lossy else 25}:after-compute:1")
    spread = dfl.compare(run, REQUEST, PROTOCOLS, reference=not lossy, execution=RAY)
    assert (len(sessions), len(backends)) == (1, len(PROTOCOLS))
    assert any(backend.rebuilt for backend in backends)
    assert caplog.text.count("only 2 of the 3 requested") == 1
    assert not runtime._open
    for one, other in zip(inline.outcomes, spread.outcomes, strict=True):
        assert one.state.params.equal(other.state.params)
        assert one.attempt == other.attempt
        assert other.as_run().execution is None


def test_a_solver_starts_no_ray(monkeypatch):
    sessions = recorded(monkeypatch, runtime, "_start_session")
    dfl.unlearn(trained(), REQUEST, dfl.FastRetrain(hops=5), execution=RAY)
    assert not sessions
