"""An adapter loads, trains and exports as in peft, or its part is refused by name."""

import copy

import pytest
import torch
from library_models import (
    TEXTS,
    adapted,
    hub_with_two_revisions,
    llama,
    loaded_by_peft,
    lora,
    on_base,
    peft,
    tf,
)
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import dfl_unlearn as dfl
from dfl_unlearn.errors import InputFileError, UnsupportedModelError
from dfl_unlearn.language import LanguageModel, LoraModel, load_network, peers_of
from dfl_unlearn.language.texts import Encoder
from dfl_unlearn.rng import RngTree

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:peft")

ENCODER = Encoder(tf.ByT5Tokenizer())
IDS = torch.tensor([[70, 5, 100]])
RATE = 0.1
STEP = dfl.SimulationConfig.plain(
    rounds=1, local=dfl.LocalSteps(batch_size=None, learning_rate=RATE)
)
PARTS = {
    "all biases": {"bias": "all"},
    "own biases": {"bias": "lora_only"},
    "tokens": {"trainable_token_indices": [76, 100]},
    "module": {"modules_to_save": ["norm"]},
    "dora": {"use_dora": True},
    "gaussian": {"init_lora_weights": "gaussian"},
    "frozen B": {"init_lora_weights": "mica"},
    "replicated": {"layer_replication": [(0, 2), (1, 2)]},
}


def trainable(network):
    return [parameter for parameter in network.parameters() if parameter.requires_grad]


def loss(network, text):
    batch = ENCODER.encode([text])
    return network(input_ids=batch.ids, labels=batch.labels).loss


def one_round(model, **options):
    return dfl.simulate("complete", peers_of(model, [[0], [1]]), model, STEP, **options)


def stepped(network, start, text):
    """A copy of the network after one step of gradient descent from ``start``."""
    network = copy.deepcopy(network)
    vector_to_parameters(start.clone(), trainable(network))
    loss(network, text).backward()
    torch.optim.SGD(trainable(network), RATE).step()
    return network


@pytest.mark.long
@pytest.mark.parametrize("part", PARTS)
def test_every_part_trains_and_exports_as_in_peft(part, tmp_path):
    network = adapted(lora(**PARTS[part]))
    model = LoraModel(network, ENCODER, TEXTS)
    frozen = LoraModel(copy.deepcopy(network).requires_grad_(False), ENCODER)
    assert frozen.segments == model.segments
    assert model.size == network.get_nb_trainable_parameters()[0]
    start = model.initial(RngTree(0))
    if part != "replicated":  # whose plain factors follow the run's seed
        assert start.equal(parameters_to_vector(trainable(network)))
    peers = [trainable(stepped(network, start, text)) for text in TEXTS[:2]]
    expected = sum(map(parameters_to_vector, peers)).detach() / 2
    params = one_round(model).state.params[0]
    torch.testing.assert_close(params, expected)
    vector_to_parameters(expected, trainable(network))
    saved = tf.AutoModelForCausalLM.from_pretrained(model.save(params, tmp_path))
    torch.testing.assert_close(loss(saved, TEXTS[2]), loss(network, TEXTS[2]))


@pytest.mark.parametrize("part", ["all biases", "tokens", "module", "dora"])
def test_a_drawn_adapter_leaves_the_base_model_unchanged(part):
    network = adapted(lora(**PARTS[part]))
    model = LoraModel(network, ENCODER, TEXTS)
    ours = model.predict(model.init(RngTree(1)), model.rows([0]).inputs)
    torch.testing.assert_close(ours[0], loss(network, TEXTS[0]))


def test_the_users_choice_of_adapters_and_frozen_parts_is_kept():
    network = adapted(lora(r=5))
    network.add_adapter("second", lora(r=3, init_lora_weights=False))
    network.set_adapter("second")
    for name, parameter in network.named_parameters():
        if "norm" in name or "lora_A" in name:
            parameter.requires_grad_("norm" in name)
    model = LoraModel(network, ENCODER, TEXTS)
    assert model.rank == 3
    assert model.start.equal(parameters_to_vector(trainable(network)))
    ours = model.predict(model.start, model.rows([0]).inputs)
    torch.testing.assert_close(ours[0], loss(network, TEXTS[0]))


@pytest.mark.parametrize("aggregation", ["freeze_a", "residual"])
def test_an_exact_aggregation_averages_the_merged_weights(aggregation, tmp_path):
    options = {"use_rslora": True, "alpha_pattern": {"v_proj": 3}, "bias": "all"}
    network = adapted(lora(init_lora_weights=False, **options))
    model = LoraModel(network, ENCODER, TEXTS, aggregation=aggregation)
    for name, parameter in network.named_parameters():
        if "lora_A" in name and aggregation == "freeze_a":
            parameter.requires_grad_(False)
    start = parameters_to_vector(trainable(network)).detach()
    first, second = (
        stepped(network, start, text).merge_and_unload().state_dict()
        for text in TEXTS[:2]
    )
    folder = model.save(one_round(model).state.params[0], tmp_path)
    for name, value in load_network(folder)[0].state_dict().items():
        torch.testing.assert_close(value, (first[name] + second[name]) / 2)


@pytest.mark.parametrize(
    ("options", "aggregation", "named"),
    [
        ({"use_dora": True}, "freeze_a", "use_dora"),
        ({"target_modules": ["embed_tokens"]}, "stack", "lora_embedding_A"),
        ({"init_lora_weights": "mica"}, "freeze_a", "frozen lora_B"),
        ({"alora_invocation_tokens": [68]}, "residual", "ALoraLinearVariant"),
        ({"target_parameters": ["k_proj.weight"]}, "product_svd", "ParamWrapper"),
    ],
)
def test_a_part_that_is_not_averaged_exactly_is_named(
    options, aggregation, named, tmp_path
):
    model = LoraModel(adapted(lora(**options)), ENCODER, TEXTS, aggregation=aggregation)
    with pytest.raises(UnsupportedModelError, match=named):
        one_round(model, folder=tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize("kind", [LanguageModel, LoraModel])
def test_virtual_tokens_are_refused(kind):
    config = peft.PrefixTuningConfig(num_virtual_tokens=2, task_type="CAUSAL_LM")
    with pytest.raises(UnsupportedModelError, match="PrefixTuningConfig"):
        one_round(kind(adapted(config), ENCODER, TEXTS))


@pytest.mark.parametrize(
    ("call", "named"),
    [("merge_adapter", "a merged one"), ("disable_adapter_layers", "a disabled one")],
)
def test_an_adapter_without_gradients_is_refused(call, named):
    network = adapted(lora())
    getattr(network, call)()
    model = LoraModel(network, ENCODER, TEXTS)
    with pytest.raises(UnsupportedModelError, match=named):
        model.predict(model.start, model.rows([0]).inputs)


def test_parts_without_effect_are_named_once(caplog):
    LoraModel(adapted(lora()), ENCODER)
    assert not caplog.records
    LoraModel(adapted(lora(lora_dropout=0.1)), ENCODER)
    assert caplog.text.count("lora_dropout: has no effect") == 1
    network = adapted(peft.IA3Config())
    LoraModel(network, ENCODER)
    assert caplog.text.count("IA3Config stays frozen") == 1
    assert LanguageModel(network, ENCODER).size == sum(
        map(torch.numel, trainable(network))
    )


def test_an_adapter_that_cannot_be_merged_is_saved_alone(tmp_path):
    model = LoraModel(adapted(lora(alora_invocation_tokens=[5])), ENCODER)
    params = torch.randn(model.size)
    with pytest.raises(UnsupportedModelError, match="aLoRA"):
        model.save(params, tmp_path)
    model.network(params).save_pretrained(tmp_path)
    base = adapted(lora()).unload()
    saved = on_base(base, tmp_path, is_trainable=True)
    assert parameters_to_vector(trainable(saved)).equal(params)


@pytest.mark.parametrize("place", ["folder", "hub"])
def test_the_base_has_the_revision_that_the_adapter_names(place, tmp_path, monkeypatch):
    name = hub_with_two_revisions(tmp_path, monkeypatch)[place]
    expected = loaded_by_peft(name)(IDS).logits
    assert load_network(name)[0](IDS).logits.equal(expected)
    main = tf.AutoModelForCausalLM.from_pretrained("lab/base")
    assert not on_base(main, name)(IDS).logits.equal(expected)


def test_a_missing_revision_is_refused(tmp_path, monkeypatch):
    name = hub_with_two_revisions(tmp_path, monkeypatch)["folder"]
    (tmp_path / "models--lab--base" / "refs" / "old").unlink()
    with pytest.raises(InputFileError, match=r"at revision 'old'.*load the base"):
        load_network(name)


@pytest.mark.parametrize("stored", [True, False])
def test_added_tokens_get_embeddings(stored, tmp_path):
    base, folder = tmp_path / "base", tmp_path / "adapter"
    for part in llama(None, tie_word_embeddings=True):
        part.save_pretrained(base)
    network, encoder = load_network(base)
    encoder.tokenizer.add_tokens(["<q>", "<a>"])
    added = encoder.tokens("<q><a>")
    network.resize_token_embeddings(len(encoder.tokenizer))
    config = lora(trainable_token_indices=None if stored else added)
    network = peft.get_peft_model(network, config)
    network.save_pretrained(folder, save_embedding_layers=stored)
    if stored:
        with pytest.raises(InputFileError, match=r"size mismatch.*resize_token"):
            load_network(folder)
    encoder.tokenizer.save_pretrained(folder)
    ids = torch.tensor([[5, *added]])
    expected = loaded_by_peft(folder)(ids).logits
    loaded, encoder = load_network(folder)
    assert loaded(ids).logits.equal(expected)
    model = LoraModel(loaded, encoder)
    saved, encoder = load_network(model.save(model.start, tmp_path / "out"))
    assert encoder.tokens("<q><a>") == added
    torch.testing.assert_close(saved(ids).logits, expected)
