"""A ClientApp as the local step, and the rows that it reads."""

from dataclasses import replace

import pandas as pd
import pytest
import torch
from flower.stepping_apps import DATA, MODEL, PEER, ROWS, rows_of, settings, trained
from torch.utils.data import DataLoader, SubsetRandomSampler, TensorDataset

from dfl_unlearn import LocalSteps, errors, evaluate, simulate, unlearn
from dfl_unlearn.engine.config import trainers
from dfl_unlearn.flower import kept, peer_data
from dfl_unlearn.flower.client_calls import build_client_context


def asked(*rows):
    return build_client_context(0, 1, run_config={}, forget=rows)


@pytest.mark.long
@pytest.mark.parametrize("name", ["app", "old_app"])
@pytest.mark.parametrize("request_", [ROWS, PEER], ids=["rows", "peer"])
def test_an_app_that_descends_gives_the_engines_own_models(name, request_):
    config = settings("sgd", name, peer_weighting="updates")
    own = replace(config, local=LocalSteps(steps=3, batch_size=None))
    theirs, ours = (
        unlearn(simulate("ring", DATA, MODEL, each), request_, "retrain")
        for each in (config, own)
    )
    assert (theirs.run.state.params - ours.run.state.params).abs().max() < 1e-12
    assert (theirs.state.params - ours.state.params).abs().max() < 1e-12
    assert "accuracy" in str(evaluate(theirs))


@pytest.mark.long
def test_draws_follow_the_seed_and_not_the_chunks():
    before = torch.get_rng_state()
    same, other = (
        simulate("ring", DATA, MODEL, config).state.params
        for config in (settings(chunk_peers=1), settings(seed=1))
    )
    assert torch.equal(same, trained().state.params)
    assert not torch.equal(same, other)
    assert torch.equal(before, torch.get_rng_state())


@pytest.mark.long
def test_an_app_keeps_nothing_in_its_context_and_is_told_so(caplog):
    simulate("ring", DATA, MODEL, settings("remembering"))
    assert caplog.text.count("['seen'] into context.state") == 1


@pytest.mark.long
def test_replies_that_cannot_be_used_say_why():
    with pytest.raises(errors.DataMismatchError, match="None; put their number"):
        trained("silent")
    module = torch.nn.Linear(4, 3)
    module.register_buffer("mean", torch.zeros(1))
    with pytest.raises(errors.UnsupportedModelError, match="other buffers"):
        simulate("ring", DATA, module, settings("statistics"))
    without_rate = settings(local=replace(settings().local, config={}))
    with pytest.raises(errors.AppError, match="peer 0 in round 1, got KeyError: 'lr'"):
        simulate("ring", DATA, MODEL, without_rate)


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"app": "a/folder"}, "module:name"),
        ({"app": "no_such_module:app"}, "must be importable"),
        ({"app": "math:pi"}, "ClientApp, got a float"),
        ({"clip_norm": 1.0}, "clip_norm: must stay"),
        ({"optimizer": "adam"}, "optimizer: must stay"),
        ({"config": {"lr": None}}, "config: .*None"),
        ({"run_config": {"sizes": [1, "2"]}}, "run_config: .*one type"),
    ],
)
def test_fields_that_no_app_would_see_are_refused(fields, words):
    with pytest.raises(errors.DflUnlearnError, match=words):
        replace(settings().local, **fields)


@pytest.mark.parametrize("name", ["dp-gossip", "gradient-tracking"])
def test_trainers_that_take_their_own_steps_are_refused(name):
    with pytest.raises(errors.InvalidArgumentError, match="gradients to the app"):
        settings(trainer=trainers.build(name))


def test_kept_leaves_out_the_rows_of_a_request():
    rows = torch.arange(5)
    assert kept(rows, asked()) is rows
    for given in (rows, rows.numpy(), rows.tolist(), pd.Series(range(5), [*"abcde"])):
        assert [*map(int, kept(given, asked(0, 3)))] == [1, 2, 4]
    with pytest.raises(errors.DataMismatchError, match=r"sample 5.*got 5 samples"):
        kept(rows, asked(5))
    for wrong in (DataLoader(rows), (rows, rows)):
        with pytest.raises(errors.InvalidTypeError, match="be indexable"):
            kept(wrong, asked())


def test_peer_data_numbers_rows_as_kept_does():
    x, y = rows_of(0)

    class Partition:  # as those of flwr-datasets, it is no data set of torch
        def __len__(self):
            return len(y)

        def __getitem__(self, row):
            return {"label": int(y[row]), "img": x[row]}

    pairs = TensorDataset(x, y)
    data = peer_data([DataLoader(pairs, 3, shuffle=True), Partition()], Partition())
    assert torch.equal(data.store.inputs, torch.cat([x, x]))
    with pytest.raises(errors.DataError, match="use Subset"):
        peer_data([DataLoader(pairs, sampler=SubsetRandomSampler([3, 4]))], pairs)
