"""Samples that are tuples or dicts reach a module as they do in plain PyTorch."""

import copy
import pickle
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader

from dfl_unlearn import FlatModel, LocalSteps, PeerData, Trigger, backdoored, simulate
from dfl_unlearn.data.datasets import Dataset
from dfl_unlearn.data.joined_peers import encode_samples
from dfl_unlearn.errors import DataError, InvalidArgumentError
from dfl_unlearn.models.as_model import as_model
from dfl_unlearn.models.multi_input import SeveralInputs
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

FORMS = {
    "dict": pair,
    "dict of lists": lambda s: ({k: x.tolist() for k, x in named(s).items()}, Y[s]),
    "tuple": lambda s: ((IDS[s], MASK[s]), Y[s]),
    "tuple of arrays": lambda s: ((IDS[s].numpy(), MASK[s].bool().numpy()), Y[s]),
    "bytes as mask": lambda s: ((IDS[s], MASK[s].byte()), Y[s]),
    "columns": lambda s: named(s) | {"labels": Y[s]},
    "dict items": lambda s: [pair(k) for k in range(32)[s]],
    "tuple items": lambda s: [((IDS[k], MASK[k]), Y[k]) for k in range(32)[s]],
    "loader": lambda s: DataLoader([pair(k) for k in range(32)[s]], 3, shuffle=True),
    "flat items": flat_items,
    "padded dicts": padding_loader,
    "padded tuples": partial(padding_loader, nested=True),
}


def logits(module, inputs):
    answer = module(**inputs)
    return getattr(answer, "logits", answer)


def plain_training(module, config=CONFIG):
    """Return the module after rounds of local SGD and averaging, in plain PyTorch."""
    peers = [copy.deepcopy(module) for _ in PEERS]
    for _ in range(config.rounds):
        for peer, rows in zip(peers, PEERS, strict=True):
            optimizer = torch.optim.SGD(peer.parameters(), config.local.learning_rate)
            for _ in range(config.local.steps):
                optimizer.zero_grad()
                F.cross_entropy(logits(peer, named(rows)), Y[rows]).backward()
                optimizer.step()
        with torch.no_grad():
            for same in zip(*(peer.parameters() for peer in peers), strict=True):
                mean = torch.stack(same).mean(0)
                for each in same:
                    each.copy_(mean)
    return peers[0]


def assert_trains_as_pytorch(module, data, model=None):
    run = simulate("complete", data, model or module, CONFIG)
    expected = plain_training(module)
    ours, theirs, start = (
        nn.utils.parameters_to_vector(x for x in each.parameters() if x.requires_grad)
        for each in (run.module(0), expected, module)
    )
    assert (ours - theirs).norm() < 1e-4 * (theirs - start).norm()
    wanted = logits(expected, named(TEST))
    answer = run.module(0)(IDS[TEST], attention_mask=MASK[TEST])
    torch.testing.assert_close(getattr(answer, "logits", answer), wanted)
    predicted = run.model.predict(run.state.params[0], data.test.inputs)
    torch.testing.assert_close(predicted, wanted)
    module.load_state_dict(run.module(0).state_dict())
    assert not module._forward_pre_hooks


@pytest.mark.matrix(every=3)
@pytest.mark.long
@pytest.mark.parametrize("form", FORMS)
def test_every_form_of_samples_trains_as_in_pytorch(form):
    assert_trains_as_pytorch(Masked(), data_of(FORMS[form]))


def test_a_partitioned_dataset_and_a_flat_model_train_as_in_pytorch():
    whole = Dataset.of(pair(slice(24)), pair(TEST))
    data = PeerData.load(whole, 3, "lists", lists=torch.arange(24).view(3, 8))
    model = FlatModel.from_module(Masked(), "cross-entropy")
    assert_trains_as_pytorch(Masked(), data, model)
    assert not next(model.modules())[1]._forward_pre_hooks


@pytest.mark.long
@pytest.mark.parametrize("lora", [False, True])
def test_a_transformer_trains_as_in_pytorch(lora):
    transformers = pytest.importorskip("transformers")
    config = transformers.BertConfig(
        vocab_size=40,
        hidden_size=8,
        num_hidden_layers=1,
        num_attention_heads=2,
        intermediate_size=16,
        initializer_range=0.3,
        hidden_dropout_prob=0,
        attention_probs_dropout_prob=0,
    )
    torch.manual_seed(0)
    module = transformers.BertForSequenceClassification(config)
    if lora:
        peft = pytest.importorskip("peft")
        module = peft.get_peft_model(module, peft.LoraConfig(task_type="SEQ_CLS", r=2))
    data = data_of(lambda s: (transformers.BatchEncoding(named(s)), Y[s]))
    assert_trains_as_pytorch(module, data)


class Recording(nn.Module):
    def __init__(self):
        super().__init__()
        self.bias = nn.Parameter(torch.zeros(2))

    def forward(self, *args, **kwargs):
        self.inputs = [*args, *kwargs.values()]
        return self.bias.expand(len(self.inputs[0]), 2)


MIXED = (
    torch.linspace(-1, 1, 32 * 6).view(32, 2, 3),
    torch.arange(2**24 - 33, 2**24 - 1),
    MASK.bool(),
    torch.arange(256, dtype=torch.uint8).view(32, 2, 4),
    -IDS.short(),
)


@pytest.mark.parametrize(
    "parts", [MIXED, MIXED[3:4] * 2, MIXED[:1] * 2, MIXED[1:2] * 2]
)
@pytest.mark.parametrize("by_name", [False, True])
@pytest.mark.parametrize("as_items", [False, True])
def test_each_part_arrives_with_its_shape_dtype_and_values(parts, by_name, as_items):
    def inputs(rows):
        chosen = tuple(part[rows] for part in parts)
        return dict(zip("abcde", chosen, strict=False)) if by_name else chosen

    def form(s):
        return (
            [(inputs(k), Y[k]) for k in range(32)[s]] if as_items else (inputs(s), Y[s])
        )

    data = data_of(form)
    model = pickle.loads(pickle.dumps(as_model(Recording(), data)))
    model.predict(model.start, data.test.inputs)
    expected = [part[TEST] for part in parts]
    torch.testing.assert_close(
        next(model.modules())[1].inputs, expected, rtol=0, atol=0
    )


def test_masks_are_padded_on_the_side_of_their_loader():
    data = data_of(partial(padding_loader, side="left"))
    parts = data.layout.split(data.test.inputs)
    assert parts["attention_mask"].equal(MASK[TEST].flip(1))
    assert parts["input_ids"][parts["attention_mask"] > 0].equal(
        IDS[TEST][MASK[TEST] > 0]
    )
    assert data.condition.value.startswith("padded to 9,")
    loaders = [*map(padding_loader, PEERS)]
    assert PeerData.from_datasets(loaders[1:], test=loaders[0]).condition is None


@pytest.mark.parametrize("form", ["dict", "tuple", "flat items"])
def test_test_sets_may_be_listed_by_peer(form):
    sets = [*map(FORMS[form], PEERS)]
    if form == "flat items":
        data = PeerData.from_tensors(sets, tests=sets)
    else:
        data = PeerData.from_tensors(sets, test=sets)
    assert data.own_tests[1].inputs.equal(data.local(1).inputs)
    assert len(data.layout.parts) == 2


@pytest.mark.parametrize("form", ["dict", "tuple", "dict items", "tuple items"])
def test_two_samples_are_not_taken_for_two_inputs(form):
    data = PeerData.from_tensors([FORMS[form](slice(2))], test=FORMS[form](TEST))
    assert data.layout.split(data.store.inputs)[data.layout.names[-1]].shape == (2, 9)
    rows = PeerData.from_tensors([(tuple(IDS[:2]), Y[:2])], test=(IDS, Y))
    assert rows.layout is None
    assert rows.store.inputs.equal(IDS[:2].double())


def test_two_inputs_of_two_samples_are_read_as_the_other_peers_are():
    a, b = IDS.float(), MASK.float()
    sets = [((a[rows], b[rows]), Y[rows]) for rows in (slice(2), slice(2, 32))]
    data = PeerData.from_tensors(sets, test=sets[0])
    assert data.store.inputs.equal(torch.stack([a, b], dim=1))
    assert encode_samples(data, sets[0]).inputs.equal(data.store.inputs[:2])
    assert PeerData.from_tensors(sets[:1], test=sets[0]).layout is None


def test_a_module_with_one_input_gets_the_ids_and_a_warning(caplog):
    data, module = data_of(flat_items), OnlyIds()
    model = as_model(module, data)
    assert "gets only 'input_ids' and never sees ['attention_mask']" in caplog.text
    assert "the model never sees ['text', 'id']" in caplog.text
    for inputs in (data.test.inputs, IDS[TEST].float()):
        assert model.predict(model.start, inputs).equal(module(IDS[TEST]))


def test_an_input_that_the_module_does_not_take_is_reported(caplog):
    data = data_of(lambda s: (named(s) | {"id": Y[s] + 2**40, "text": ["a"] * 8}, Y[s]))
    model = as_model(Masked(), data)
    assert "never sees ['id']" in caplog.text
    assert "never sees ['text']" in caplog.text
    assert model.predict(model.start, data.test.inputs).equal(Masked()(**named(TEST)))


def test_a_mask_that_the_test_set_lacks_is_reported(caplog):
    data = PeerData.from_datasets([*map(flat_items, PEERS)], test=(IDS, Y))
    assert "never sees ['attention_mask']" in caplog.text
    assert data.store.inputs.equal(IDS[:24].float())


def test_a_wrapper_around_a_trained_module_gets_the_parts_itself():
    class Wrapper(nn.Module):
        def __init__(self, inner):
            super().__init__()
            self.inner = inner

        def forward(self, input_ids, attention_mask=None):
            return self.inner(input_ids, attention_mask=attention_mask)

    data = data_of()
    inner = next(as_model(Masked(), data).modules())[1]
    model = as_model(Wrapper(inner), data)
    assert model.predict(model.start, data.test.inputs).equal(Masked()(**named(TEST)))


def test_several_inputs_still_splits_tuples():
    class Floats(Masked):
        def forward(self, ids, mask):
            return super().forward(ids.long(), mask)

    data = data_of(FORMS["tuple items"])
    model = as_model(SeveralInputs(Floats(), (9,), (9,)), data)
    assert model.predict(model.start, data.test.inputs).equal(Masked()(**named(TEST)))


@pytest.mark.parametrize("form", ["dict", "tuple", "tuple items"])
@pytest.mark.parametrize("model", [OnlyIds(), "logistic"])
def test_a_model_that_cannot_take_the_inputs_is_refused(form, model):
    with pytest.raises(
        InvalidArgumentError, match=r"must take the inputs .*\(9,\) int64"
    ):
        as_model(model, data_of(FORMS[form]))


def test_integers_that_float32_would_round_are_refused():
    data = data_of(lambda s: ({"a": IDS[s] + 2**24, "b": MASK[s]}, Y[s]))
    with pytest.raises(DataError, match=r"below 2\^24.*\['a'\]"):
        as_model(Recording(), data)


@pytest.mark.parametrize(
    ("other", "message"),
    [
        (({"input_ids": IDS}, Y), r"test: must have the inputs \['attention_mask', "),
        (((IDS, MASK), Y), r"test: must have the inputs \['attention_mask', "),
        (({k: x[:, :5] for k, x in named(TEST).items()}, Y[TEST]), "pad to one length"),
        ((named(TEST), Y), "'input_ids' must be numbers of one shape for each of 32"),
        (({"input_ids": [[1], [1, 2]]}, [0, 1]), "pad sequences to one length"),
    ],
)
def test_inputs_that_do_not_fit_together_are_refused(other, message):
    with pytest.raises(DataError, match=message):
        PeerData.from_tensors([pair(TEST)], test=other)


@pytest.mark.parametrize("form", ["dict", "tuple", "flat items"])
def test_what_would_corrupt_ids_or_masks_is_refused(form):
    data = data_of(FORMS[form])
    with pytest.raises(InvalidArgumentError, match="need images, got the inputs"):
        simulate("ring", data, Masked(), replace(CONFIG, local=LocalSteps(flip=True)))
    with pytest.raises(DataError, match="one image per sample for a backdoor"):
        backdoored(data, trigger=Trigger(size=1), target=0, fraction=0.5, peer=1)
    if form != "flat items":
        with pytest.raises(DataError, match="one input per sample for an extractor"):
            data.with_features("random")


def test_an_extractor_gets_the_main_entry_of_dict_items(caplog):
    features = data_of(flat_items).with_features("random", width=4)
    expected = data_of(lambda s: (IDS[s].float(), Y[s])).with_features(
        "random", width=4
    )
    assert features.fingerprint() == expected.fingerprint()
    assert "an extractor has one input, so it gets only 'input_ids'" in caplog.text
