"""A run's traffic is that of its training and of its requests, each counted once."""

import json

import numpy as np
import pytest
from networks import blobs

import dfl_unlearn as dfl

DATA = blobs([12, 7, 9, 8, 10])
MESSAGE = 96 + 4 * 21  # a header, and 21 parameters
REQUESTS = [dfl.ForgetRequest.samples(1, [0, 3]), dfl.ForgetRequest.samples(3, [1, 2])]


def trained(topology="path", folder=None):
    return dfl.simulate(topology, DATA, "logistic", rounds=6, folder=folder)


def served(run, protocols, apply=dfl.Outcome.as_run):
    """Return the run with two rounds after each request, and the requests' bytes."""
    nbytes = []
    for request, protocol in zip(REQUESTS, protocols, strict=True):
        outcome = dfl.unlearn(run, request, protocol, folder=run.folder)
        nbytes.append(outcome.cost.payload_bytes)
        run = apply(outcome).train(2)
    return run, nbytes


def test_a_request_counts_from_the_round_in_which_it_ended():
    run, _ = served(trained(), [dfl.FineTune(rounds=3), "retrain"])
    rounds_sent = [1, 2, 3, 4, 5, 6, 6, 6, 9, 10, 11 + 11, 23, 24]
    traffic = run.traffic()
    assert traffic.rounds.tolist() == list(range(1, 14))
    assert traffic.messages.tolist() == [8 * count for count in rounds_sent]
    assert traffic.bytes.tolist() == [8 * MESSAGE * count for count in rounds_sent]
    assert traffic.unknown == ()


def test_a_row_of_the_frame_has_the_cost_of_the_models_that_it_scores():
    before = trained()
    run = dfl.unlearn(before, REQUESTS[0], "retrain").as_run().train(1)
    frame = run.to_frame().set_index("round")
    assert frame.loc[:6].equals(before.to_frame().set_index("round"))
    assert frame.loc[[6, 7], "cost-messages"].tolist() == [8 * 6, 8 * 13]
    assert frame.loc[7, ["cost-wall-seconds", "cost-simulated-seconds"]].isna().all()


def test_the_mean_loss_skips_a_peer_without_samples():
    request = dfl.ForgetRequest.whole_peer(1)
    run = dfl.unlearn(trained(), request, "retrain").as_run().train(1)
    others = run.history.loss[-1, [0, 2, 3, 4]]
    assert run.to_frame()["batch-loss"].iloc[-1] == pytest.approx(others.mean())


def test_retraining_that_turns_the_round_back_loses_no_cost():
    run = dfl.unlearn(trained(), REQUESTS[0], dfl.FineTune(rounds=3)).as_run()
    run = dfl.unlearn(run, REQUESTS[1], "retrain").as_run().train(1)
    assert run.traffic().messages[-3:].tolist() == [8 * 5, 8 * 15, 8 * 16]


@pytest.mark.parametrize(
    ("topology", "before", "after"), [("ring", 10, 6), ("server", 10, 8)]
)
def test_a_peer_that_left_counts_for_the_rounds_before(
    topology, before, after, tmp_path
):
    request = dfl.ForgetRequest.whole_peer(2, departure="leave")
    outcome = dfl.unlearn(trained(topology), request, dfl.FineTune(rounds=1))
    run = outcome.as_run().train(2)
    expected = 6 * before + outcome.cost.messages + 2 * after
    assert run.traffic().messages[-1] == expected
    run.save(tmp_path)
    assert dfl.load_run(tmp_path, data=DATA).traffic().messages[-1] == expected


def test_the_preparation_of_statistics_counts():
    run = trained()
    outcome = dfl.unlearn(run, REQUESTS[0], "one-shot-newton")
    own = outcome.cost.payload_bytes + outcome.preparation.payload_bytes
    assert outcome.as_run().traffic().bytes[-1] == run.traffic().bytes[-1] + own


def test_a_request_on_imported_models_counts():
    run = dfl.TrainedRun.from_states(
        "path",
        DATA,
        "logistic",
        trained().state.params,
        config=dfl.SimulationConfig.plain(),
    )
    outcome = dfl.unlearn(run, REQUESTS[0], dfl.NewtonFisher(recovery_rounds=0))
    assert outcome.as_run().traffic().bytes.tolist() == [outcome.cost.payload_bytes]


@pytest.mark.parametrize("how", ["saved", "committed"])
def test_the_costs_are_stored_until_erasure(how, tmp_path, caplog):
    protocols = ["newton-fisher", "retrain"]
    if how == "saved":
        run, nbytes = served(trained(), protocols)
        run.save(tmp_path)
    else:
        run, nbytes = served(trained(folder=tmp_path), protocols, dfl.commit_outcome)
    total = 10 * 8 * MESSAGE + sum(nbytes)
    assert dfl.resume(tmp_path, data=DATA).traffic().bytes[-1] == total
    dfl.load_run(tmp_path, data=DATA).train(1)
    loaded = dfl.load_run(tmp_path, data=DATA)
    assert loaded.traffic().bytes[-1] == total + 8 * MESSAGE
    assert [x.summary for x in loaded.carried_out] == [
        x.summary for x in run.carried_out
    ]
    assert "unknown" not in caplog.text
    if how == "committed":
        loaded.erase()
        traffic = dfl.load_run(tmp_path, data=DATA).traffic()
        assert traffic.unknown == ("r0", "r1")
        assert "the cost of r0, r1 is unknown" in repr(traffic)
        assert np.isnan([traffic.bytes[-1], traffic.messages[-1]]).all()
        assert traffic.bytes[0] == 8 * MESSAGE  # before the first request


def test_a_run_that_was_saved_without_costs_says_so(tmp_path):
    served(trained(), ["retrain", "retrain"])[0].save(tmp_path)
    manifest = json.loads((tmp_path / "manifest.json").read_text())
    del manifest["info"]["request_summaries"]
    (tmp_path / "manifest.json").write_text(json.dumps(manifest))
    run = dfl.load_run(tmp_path, data=DATA)
    assert run.traffic().unknown == ("r0", "r1")
    for name in ("accuracy-bytes", "requests"):
        figure = dfl.plot({"old": run}, name)
        assert (
            figure.legends[0].texts[0].get_text() == "old (cost of 2 requests unknown)"
        )
    frame = figure.frame()
    assert frame[frame["metric"] == "cost-payload-bytes"]["mean"].isna().all()
