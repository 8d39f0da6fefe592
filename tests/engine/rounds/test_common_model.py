"""Sampled clients get the same bits whether the server's mean is stored once or not."""

import pytest
import torch
from networks import blobs

import dfl_unlearn as dfl
from dfl_unlearn.engine.rounds import gossip_averaging
from dfl_unlearn.engine.rounds.common_model import CommonModel

DATA = blobs([5 + k % 7 for k in range(20)])
SETTINGS = {
    "plain": {},
    "all clients": {"trainer": dfl.ClientSampling(fraction=1.0)},
    "one client": {"trainer": dfl.ClientSampling(fraction=0.01)},
    "momentum": {"local": dfl.LocalSteps(momentum=0.9, epochs=1, batch_size=3)},
    "own starts": {"common_init": False, "dtype": "float64"},
    "scored": {"evaluate_every": 3},
    **{name: {"kernel": name} for name in ("loop", "vmap", "stacked")},
}


@pytest.mark.parametrize("is_compiled", [True, False])
@pytest.mark.parametrize("setting", SETTINGS)
def test_the_bits_are_those_of_the_whole_product(setting, is_compiled, monkeypatch):
    def trained():
        record, trainer = dfl.RecordPlan(every=5), dfl.ClientSampling(fraction=0.3)
        options = {"trainer": trainer, "record": record, "evaluate_every": 0}
        config = dfl.SimulationConfig.plain(rounds=8, **options | SETTINGS[setting])
        return dfl.simulate("server", DATA, "mlp", config)

    if not is_compiled:
        monkeypatch.setattr(gossip_averaging, "compiled_product", lambda *_: False)
    means, mix = [], CommonModel.mix
    monkeypatch.setattr(CommonModel, "mix", lambda *given: means.append(mix(*given)))
    found = trained()
    monkeypatch.setattr(gossip_averaging.Mixer, "has_one_row", False)
    expected = trained()
    assert len(means) == 8
    assert found.digest == expected.digest
    assert torch.equal(found.record.checkpoints[5], expected.record.checkpoints[5])
    assert (found.record.gradient_norms == expected.record.gradient_norms).all()


def test_checkpoints_of_one_row_are_stored_resumed_and_replayed(tmp_path):
    def trained(rounds, **options):
        trainer, record = dfl.ClientSampling(fraction=0.3), dfl.RecordPlan(every=2)
        config = dfl.SimulationConfig.plain(
            rounds=rounds, trainer=trainer, record=record
        )
        return dfl.simulate("server", DATA, "logistic", config, **options)

    run, request = trained(7), dfl.ForgetRequest.whole_peer(3)
    assert run.record.checkpoints[4].untyped_storage().nbytes() == 4 * run.model.size
    trained(5, folder=tmp_path)
    stored = dfl.load_run(tmp_path, data=DATA).train(2)
    assert stored.state.params.equal(run.state.params)
    assert stored.record.checkpoints[4].equal(run.record.checkpoints[4])
    early = dfl.ForgetRequest.whole_peer(3, round=5)
    for asked in request, early:
        one, other = (dfl.unlearn(x, asked, "fine-tune") for x in (run, stored))
        assert one.state.params.equal(other.state.params)
    assert dfl.influence(run, 3).norms.any()
