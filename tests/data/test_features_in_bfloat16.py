"""Features in bfloat16: close to float32, identified separately, and per sample."""

import shutil
from hashlib import sha256

import pandas as pd
import pytest
import torch
from torch import nn

from dfl_unlearn import FeatureOptions, ForgetRequest, PeerData, simulate, unlearn
from dfl_unlearn._core import bfloat16
from dfl_unlearn.data.extractors.cache import feature_cache_key, features_folder
from dfl_unlearn.errors import DataError, InvalidArgumentError
from dfl_unlearn.experiment import read_experiment, to_config

RANDOM = torch.Generator().manual_seed(0)
X, Y = torch.rand(50, 6, generator=RANDOM), torch.arange(50) % 2
TEST = -X[:9], Y[:9]
WEIGHTS = torch.randn(12, 6, generator=RANDOM)


@pytest.fixture(autouse=True)
def empty_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))


def layer(x):
    return nn.functional.linear(x, WEIGHTS)


def module():
    found = nn.utils.skip_init(nn.Linear, 6, 12, bias=False)
    found.weight.data = WEIGHTS.clone()
    return found


def features(extractor, rows=slice(None), precision="bfloat16", **options):
    data = PeerData.from_tensors([(X[rows], Y[rows])], test=TEST)
    return data.with_features(extractor, precision=precision, progress=False, **options)


@pytest.mark.parametrize("instructions", [False, True])
def test_operands_and_results_are_rounded(monkeypatch, instructions):
    monkeypatch.setattr(bfloat16, "_has_instructions", lambda: instructions)
    own = module()
    exact = X.bfloat16().double() @ WEIGHTS.bfloat16().double().T
    expected = nn.functional.normalize(exact.bfloat16().double())
    found = nn.functional.normalize(features(own, centre=False).store.inputs[:, :-1])
    torch.testing.assert_close(found, expected, atol=1e-12, rtol=0)
    assert torch.equal(own.weight, WEIGHTS)


def test_the_precisions_share_neither_cache_entries_nor_identity():
    asked = [{"precision": "full"}, {}, {"batch_size": 3}]
    found = [features(module(), cache=True, **options) for options in asked]
    assert len(list(features_folder().iterdir())) == 3
    assert len({data.feature_map for data in found}) == 3
    assert [data.extractor.value for data in found[:2]] == [
        "Linear",
        "Linear, bfloat16",
    ]
    assert not torch.equal(found[0].store.inputs, found[1].store.inputs)
    shutil.rmtree(features_folder())
    assert torch.equal(features(module()).store.inputs, found[1].store.inputs)


def stored_with(features):
    plain = {"converge": False}  # the default training would load the extractor
    return to_config(
        read_experiment({"data": {"features": features}, "training": plain})
    )


def test_the_default_leaves_keys_and_stored_settings_unchanged():
    options = FeatureOptions(use="a/b", pixels=98, batch_size=4)
    key = sha256(b"(1, ('w',), 98, [[], []])").hexdigest()
    assert feature_cache_key(options, "w") == key
    assert options.recipe() == {"use": "a/b", "pixels": 98}
    stored = stored_with({"use": "a/b"})
    assert stored["data"]["features"] == {
        "use": "a/b",
        "device": "cpu",
        "progress": True,
    }


def test_an_experiment_file_sets_and_stores_the_precision():
    given = {"use": "a/b", "precision": "bfloat16"}
    stored = stored_with(given)
    assert read_experiment(stored).data.features.recipe() == given


def test_features_ignore_other_samples_even_if_rounding_depends_on_position():
    def uneven(x):
        return layer(x).float() + 0.01 * torch.arange(len(x))[:, None]

    with pytest.raises(DataError, match="from that sample alone"):
        features(uneven, precision="full")  # there, other samples decide the position
    everything = features(uneven).store.inputs
    for rows in (slice(3, None), slice(None, None, 7), torch.arange(49, 0, -1)):
        assert torch.equal(features(uneven, rows).store.inputs, everything[rows])


def test_an_extractor_that_mixes_samples_is_still_refused():
    with pytest.raises(DataError, match="from that sample alone"):
        features(lambda x: layer(x - x.mean(0)))


def test_texts_are_encoded_one_at_a_time():
    table = pd.DataFrame(
        {"says": ["a" * k for k in range(1, 21)], "topic": [0, 1] * 10}
    )
    data = PeerData.from_table(table, "topic", text="says", peers=1)
    sizes = set()

    def encode(texts):
        sizes.add(len(texts))
        return layer(X[[len(text) for text in texts]])

    data.with_features(encode, precision="bfloat16")
    assert sizes == {1}
    with pytest.raises(InvalidArgumentError, match="batch_size: must be 1 for texts"):
        data.with_features(encode, precision="bfloat16", batch_size=4)


@pytest.mark.parametrize(
    ("extractor", "error", "words"),
    [
        ("random", InvalidArgumentError, "precision: must be 'full' for random"),
        (module().double(), InvalidArgumentError, "without float32 matrix products"),
        (torch.cos, InvalidArgumentError, "without float32 matrix products"),
        (lambda x: torch.tensor(layer(x).numpy()), DataError, "use precision='full'"),
    ],
)
def test_extractors_that_cannot_use_it_are_refused(extractor, error, words):
    with pytest.raises(error, match=words):
        features(extractor)
    features(extractor, precision="full")


def test_an_unknown_precision_is_refused():
    with pytest.raises(InvalidArgumentError, match=r"precision.*full.*bfloat16"):
        features(layer, precision="float16")


@pytest.mark.parametrize("instructions", [False, True])
def test_missing_instructions_are_reported_once(monkeypatch, caplog, instructions):
    monkeypatch.setattr(bfloat16, "_has_instructions", lambda: instructions)
    bfloat16._warn_once.cache_clear()
    features(layer), features(layer)
    assert caplog.text.count("no bfloat16 instructions") == (not instructions)


def test_unlearning_a_head_equals_training_on_features_of_the_other_samples():
    def trained(first):
        parts = [(X[first:25], Y[first:25]), (X[25:], Y[25:])]
        data = PeerData.from_tensors(parts, test=TEST)
        data = data.with_features(layer, precision="bfloat16", progress=False)
        return simulate("complete", data, "ridge-head")

    outcome = unlearn(trained(0), ForgetRequest.samples(0, [0, 1]), "one-shot-newton")
    assert torch.equal(outcome.state.params, trained(2).state.params)
