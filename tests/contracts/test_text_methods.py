"""What every registered method for language models must do."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch

sys.path.append(str(Path(__file__).parents[1] / "language"))
from small_language import TEXTS, adapted, whole

from dfl_unlearn import ForgetRequest, PeerData, SimulationConfig, simulate, unlearn
from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.errors import (
    InvalidForgetSetError,
    MissingInputError,
    UnsupportedModelError,
)
from dfl_unlearn.language.forget import forget
from dfl_unlearn.language.methods.scope_aware import ScopeAware
from dfl_unlearn.language.models import peers_of
from dfl_unlearn.reporting.report import report_page
from dfl_unlearn.unlearning.protocols.at_peer.protocol import AtPeer
from dfl_unlearn.unlearning.requests.correction_dilution import dilution_weights
from dfl_unlearn.unlearning.single_model.interface import methods, takes_texts, uses_of

# Single-image unlearning needs a model that sees; tests/language/multimodal has it.
NAMES = [n for n in methods if takes_texts(methods.get(n)) and n != "siu"]
GONE = (0, 1, 2, 3)


def short(name):
    """The method with its defaults, and few steps."""
    method = methods.build(name)
    if name == "scope-aware":
        return replace(method, base=replace(method.base, steps=few(method.steps)))
    return replace(method, steps=few(method.steps))


def few(steps):
    return replace(steps, count=3, batch_size=2)


def test_there_are_these_methods():
    assert set(NAMES) == {
        "lm-gradient-ascent",
        "grad-diff",
        "kl-min",
        "idk",
        "dpo",
        "npo",
        "sim-npo",
        "rmu",
        "task-vector",
        "lune",
        "negative-fine-tune",
        "scope-aware",
    }


@pytest.mark.long
@pytest.mark.parametrize("name", NAMES)
def test_it_changes_the_adapter_alone_claims_nothing_and_repeats_itself(name):
    model, params = adapted()
    kept = params.clone()
    done = forget(model, params, GONE, short(name), seed=1)
    again = forget(model, params, GONE, short(name), seed=1)
    assert done.certificate is None
    assert torch.equal(done.params, again.params)
    assert torch.equal(params, kept)
    assert not torch.equal(done.params, params)
    assert done.info["backbone_sha256_before"] == done.info["backbone_sha256_after"]
    assert done.cost.steps_forget == 3
    assert len(done.trace["loss"]) == 3
    assert methods.help(name).endswith(".")


@pytest.mark.parametrize("name", sorted(set(NAMES) - {"lune"}))
def test_it_changes_a_whole_model_too(name):
    model = whole()
    done = forget(model, model.start, GONE, short(name))
    assert bool(done.params.isfinite().all())
    assert not torch.equal(done.params, model.start)


@pytest.mark.parametrize("name", NAMES)
def test_it_says_which_texts_it_needs_and_what_model(name):
    model, params = adapted()
    if "retain_inputs" in uses_of(methods.get(name)):
        with pytest.raises(MissingInputError, match="retain_inputs"):
            forget(model, params, GONE, short(name), retain=())
    else:
        assert forget(model, params, GONE, short(name), retain=()).certificate is None
    with pytest.raises(InvalidForgetSetError, match="below 12"):
        forget(model, params, [99], short(name))


def test_lune_needs_an_adapter():
    with pytest.raises(UnsupportedModelError, match="LoraModel"):
        forget(whole(), whole().start, GONE, short("lune"))


def test_without_its_term_scope_aware_is_the_other_method():
    model, params = adapted()
    base = short("npo")
    plain = forget(model, params, GONE, base)
    none = forget(model, params, GONE, ScopeAware(base=base, weight=0.0))
    some = forget(model, params, GONE, ScopeAware(base=base))
    assert torch.equal(plain.params, none.params)
    assert not torch.equal(plain.params, some.params)


def test_a_peer_forgets_texts_and_gossip_dilutes_that():
    model, _ = adapted()
    local = LocalSteps(batch_size=4, learning_rate=0.1)
    data = peers_of(model, [range(4), range(4, 8), range(8, 12)])
    run = simulate("ring", data, model, SimulationConfig.plain(rounds=2, local=local))
    request = ForgetRequest.samples(0, [1, 2])
    outcome = unlearn(run, request, AtPeer(method=short("lune"), gossip_rounds=3))
    assert outcome.certificate is None
    assert "This protocol has no certificate" in report_page(outcome)
    change = outcome.trace["peers_change"]
    expected = torch.from_numpy(dilution_weights(run.topology, 0, 3))
    torch.testing.assert_close(
        torch.from_numpy(change / change[0, 0]), expected, atol=1e-5, rtol=0
    )


def test_texts_that_are_not_there_are_no_rows():
    data = PeerData.load("digits", peers=4)
    digits = simulate("ring", data, "logistic", SimulationConfig.plain(rounds=2))
    with pytest.raises(MissingInputError, match=r"dfl_unlearn\.language"):
        unlearn(digits, ForgetRequest.samples(0, [1]), AtPeer(method="npo"))
    assert len(TEXTS) == 12
