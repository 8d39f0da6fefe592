"""A run whose samples have several inputs does all that other runs do."""

from dataclasses import replace

import pytest
import torch

from dfl_unlearn import (
    AtPeer,
    ExecutionConfig,
    FlatModel,
    ForgetRequest,
    PeerData,
    commit_outcome,
    continue_training,
    load_run,
    resume,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.ray.runtime import ray_session
from dfl_unlearn.errors import DataError, DflUnlearnError, StoreCorruptError
from dfl_unlearn.simulation.simulator import retrain
from dfl_unlearn.unlearning.methods.boundary_shrink import BoundaryShrink
from dfl_unlearn.unlearning.methods.manif_smc import ManifSmc
from dfl_unlearn.unlearning.methods.unsir import Unsir
from tests.support.several_inputs import (
    CONFIG,
    IDS,
    MASK,
    PEERS,
    TEST,
    Masked,
    OnlyIds,
    Y,
    data_of,
    flat_items,
    named,
    padding_loader,
    pair,
)

pytestmark = pytest.mark.long


def only_ids(rows):
    return IDS[rows].float(), Y[rows]


@pytest.mark.matrix(cover=())
@pytest.mark.parametrize("form", [pair, flat_items, padding_loader])
def test_a_run_is_resumed_joined_unlearned_erased_and_opened(form, tmp_path):
    given = {"data": data_of(form), "model": Masked()}
    simulate("ring", config=replace(CONFIG, rounds=1), folder=tmp_path, **given)
    run = resume(tmp_path, rounds=3, **given)
    assert run.digest == simulate("ring", config=CONFIG, **given).digest
    run = run.join(form(TEST), neighbors=[0]).train(1)
    assert run.data.local(3).inputs.equal(run.data.test.inputs)
    outcome = unlearn(run, ForgetRequest.whole_peer(1), "retrain")
    expected = outcome.module(0)(IDS[TEST], attention_mask=MASK[TEST])
    commit_outcome(outcome).erase()
    opened = load_run(tmp_path, **given)
    assert opened.module(0)(**named(TEST)).equal(expected)
    assert opened.module(0)(opened.data.test.inputs).equal(expected)


def test_a_run_opens_after_a_forgotten_sample_is_deleted(tmp_path):
    run = simulate("ring", data_of(), Masked(), CONFIG, folder=tmp_path)
    commit_outcome(unlearn(run, ForgetRequest.samples(0, [1]), "retrain")).erase()
    rest = [[0, *range(2, 8)], *PEERS[1:]]
    data = PeerData.from_tensors([*map(pair, rest)], pair(TEST))
    opened = load_run(tmp_path, data=data, model=Masked()).data
    assert (opened.layout, len(opened.store)) == (run.data.layout, 24)


def test_inputs_of_other_names_are_other_data(tmp_path):
    simulate("ring", data_of(), Masked(), CONFIG, folder=tmp_path)
    swapped = data_of(lambda s: ((MASK[s], IDS[s]), Y[s]))
    assert swapped.store.inputs.equal(data_of().store.inputs)
    with pytest.raises(StoreCorruptError, match="fingerprint"):
        load_run(tmp_path, data=swapped, model=Masked())


@pytest.mark.parametrize("committed", [False, True])
def test_a_run_that_was_trained_without_the_mask_stays_so(committed, tmp_path, caplog):
    """Such a folder is what earlier versions wrote for items with a mask."""
    data, runs = data_of(flat_items), []
    for folder in (tmp_path / "a", tmp_path / "b"):
        run = simulate("ring", data_of(only_ids), Masked(), CONFIG, folder=folder)
        if committed:
            commit_outcome(unlearn(run, ForgetRequest.whole_peer(1), "retrain"))
    for name, given in (("a", data), ("b", data_of(only_ids))):
        runs.append(resume(tmp_path / name, rounds=5, data=given, model=Masked()))
    assert runs[0].digest == runs[1].digest
    assert "the stored run has one input, so it gets only 'input_ids'" in caplog.text
    assert runs[0].module(0)(data.test.inputs).equal(runs[1].module(0)(IDS[TEST]))


@pytest.mark.parametrize("model", [OnlyIds(), "mlp"])
def test_a_model_with_one_input_trains_as_if_there_were_no_mask(model):
    data, plain = data_of(flat_items), data_of(only_ids)
    run, expected = (simulate("ring", x, model, CONFIG) for x in (data, plain))
    assert run.digest == expected.digest == retrain(run, data).digest
    states = (continue_training(run, x, run.state, 1)[0] for x in (data, plain))
    assert torch.equal(*(state.params for state in states))
    joined = run.join(flat_items(TEST), neighbors=[0])
    assert joined.data.local(3).inputs.equal(plain.test.inputs)


def test_float_labels_are_classes_for_a_classifier_with_several_inputs():
    data = data_of(lambda s: ((IDS[s], MASK[s]), Y[s].float()))

    class Required(Masked):
        def forward(self, ids, mask):
            return super().forward(ids, mask)

    assert simulate("ring", data, Required(), CONFIG).data.num_classes == 2


@pytest.mark.parametrize(
    "inputs",
    [
        {"input_ids": IDS},
        {"input_ids": IDS, "attention_mask": MASK / 2},
        {"input_ids": IDS + 2**24, "attention_mask": MASK},
        (IDS, MASK),
        IDS,
    ],
)
def test_a_peer_with_other_inputs_cannot_join(inputs):
    run = simulate("ring", data_of(), Masked(), CONFIG)
    with pytest.raises(DataError, match=r"samples: .*must"):
        run.join((inputs, Y), neighbors=[0])


def test_what_makes_up_or_compares_inputs_is_refused():
    model = FlatModel.from_module(Masked(), "cross-entropy", feature_layer="out")
    run = simulate("ring", data_of(), model, CONFIG)
    for method in (Unsir(), BoundaryShrink()):
        with pytest.raises(DflUnlearnError, match=r"one input for .*random-label"):
            unlearn(run, ForgetRequest.class_(1, [0]), AtPeer(method=method))
    request = ForgetRequest.samples(0, [1, 2])
    with pytest.raises(DflUnlearnError, match="must be 'representation'"):
        unlearn(run, request, AtPeer(method=ManifSmc(neighbours_by="input")))


@pytest.mark.usefixtures("shared_ray")
@pytest.mark.ray
def test_ray_workers_give_the_same_digest():
    inputs = "ring", data_of(), Masked(), replace(CONFIG, block_peers=2)
    with ray_session(2):
        there = simulate(*inputs, execution=ExecutionConfig(engine="ray", workers=2))
    assert there.digest == simulate(*inputs).digest
