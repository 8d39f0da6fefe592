"""A short retraining is a new training with a compressed schedule."""

import dfl_unlearn as dfl


def config(rounds, rate):
    local = dfl.LocalSteps(
        learning_rate=rate,
        batch_size=8,
        lr_schedule="cosine",
        warmup=rounds // 3,
        lr_steps=((rounds // 2, 0.5),),
    )
    return dfl.SimulationConfig.plain(rounds=rounds, local=local, seed=4)


def test_it_equals_retraining_of_a_short_run_and_is_not_the_reference():
    data = dfl.PeerData.load("digits", 5, "dirichlet", alpha=0.5)
    request = dfl.ForgetRequest.samples(3, range(2, 30))
    short = dfl.simulate("path", data, "mlp", config(6, 0.3))
    expected = dfl.unlearn(short, request, "retrain")
    run = dfl.simulate("path", data, "mlp", config(18, 0.1))
    outcome = dfl.unlearn(run, request, dfl.ShortRetrain(learning_rate=0.3))
    assert outcome.state.params.equal(expected.state.params)
    for cost in ("sample_gradients", "payload_bytes", "simulated_seconds"):
        assert getattr(outcome.cost, cost) == getattr(expected.cost, cost)
    assert outcome.certificate.status == "exact"
    assert outcome.reference is None
    assert outcome.as_run().train(2).state.round == 20
