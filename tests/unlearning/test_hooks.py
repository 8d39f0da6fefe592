"""An attribute is a hook only if it has the hook's type."""

from dataclasses import dataclass, field, make_dataclass

import pytest
import torch

import dfl_unlearn as dfl
from dfl_unlearn._core.hooks import Hook
from dfl_unlearn.engine.trainers.support import TrainerSupport
from dfl_unlearn.errors import DflUnlearnError, InvalidTypeError
from dfl_unlearn.unlearning.single_model.support import MethodSupport
from dfl_unlearn.unlearning.support import ProtocolSupport, support_of

pytestmark = pytest.mark.usefixtures("temporary_names")

DATA = dfl.PeerData.load("gaussian-classes", peers=4)
REQUEST = dfl.ForgetRequest.samples(1, [0, 1])
DECLARED = ["claim", "reads", "kinds", "needs", "uses", "method", "base", "numbers"]


class Repair:
    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request)
        peers.train(2)
        return peers.outcome()


class Nothing:
    def unlearn(self, task, rng):
        return dfl.methods.build("original").unlearn(task, rng)


def with_fields(base, names, value):
    options = [(name, object, field(default=value)) for name in names]
    return make_dataclass("Own", options, bases=(base,), frozen=True, kw_only=True)


def hooks(record):
    return [name for name, x in vars(record).items() if isinstance(x, Hook)]


def trained(trainer=None):
    return dfl.simulate("ring", DATA, "logistic", rounds=2, seed=0, trainer=trainer)


def test_a_protocol_may_name_its_hyperparameters_like_every_hook():
    names = {*hooks(ProtocolSupport), *DECLARED, "supports", "serves_faults", "form"}
    protocol = with_fields(Repair, names, 7)()
    assert support_of(protocol) == ProtocolSupport()
    assert not dfl.RecordPlan.for_protocols(protocol).parts
    assert list(dfl.compare(trained(), REQUEST, protocol, reference=False).keys()) == [
        "own"
    ]


def test_a_method_may_name_its_hyperparameters_like_every_hook():
    kind = with_fields(Nothing, {*hooks(MethodSupport), *DECLARED}, 0.5)
    dfl.methods.register("own")(kind)
    assert dfl.unlearn(trained(), REQUEST, "own").label == "at-peer.own.mean_delta"


def test_a_trainer_may_name_its_hyperparameters_like_every_hook():
    run = trained(with_fields(dfl.DSgd, {*hooks(TrainerSupport), *DECLARED}, 7)())
    assert torch.equal(run.state.params, trained(dfl.DSgd()).state.params)
    assert run.privacy is None


@pytest.mark.parametrize("value", ["strong", ("conv", "linear"), (), (1, 2), True])
def test_a_field_with_other_words_is_no_declaration(value):
    own = with_fields(Repair, DECLARED, value)()
    assert support_of(own) == ProtocolSupport()
    method = MethodSupport(own)
    assert not (method.claim)
    assert not (method.uses)
    assert not (method.needs)
    assert not (method.base)
    assert method.stated_kinds is None


@pytest.mark.parametrize("as_field", [False, True])
@pytest.mark.parametrize(
    ("read", "name", "value"),
    [
        (support_of, "reads", {"model"}),
        (support_of, "reads", frozenset({"gradients"})),
        (support_of, "reads", ["model"]),
        (support_of, "reads", "models"),
        (support_of, "kinds", ("sample",)),
        (support_of, "claim", "Exact"),
        (dfl.RecordPlan.for_protocols, "needs", {"checkpoint"}),
        (lambda x: MethodSupport(x).uses, "uses", {"forget_input"}),
        (lambda x: MethodSupport(x).claim, "claim", "certifed"),
    ],
)
def test_a_misspelled_declaration_is_an_error(read, name, value, as_field):
    own = type("Own", (), {name: value})()
    if as_field:
        own = with_fields(Repair, [name], None)(**{name: value})
    with pytest.raises(DflUnlearnError, match=f"^{name}: must be"):
        read(own)


def test_none_withdraws_an_inherited_declaration():
    class Unproven(dfl.Retrain):
        claim = reads = None

    assert (support_of(Unproven()).claim, support_of(Unproven()).reads) == (None, None)


def test_a_hyperparameter_cannot_hide_an_inherited_member():
    with pytest.raises(InvalidTypeError, match=r"^check: .* NewtonFisher, got True"):
        dfl.unlearn(
            trained(), REQUEST, with_fields(dfl.NewtonFisher, ["check"], True)()
        )
    with pytest.raises(InvalidTypeError, match=r"^private: .* DpGossip, got True"):
        trained(with_fields(dfl.DpGossip, ["private"], True)())
    with pytest.raises(InvalidTypeError, match=r"^trainer.check: .* another name"):
        trained(with_fields(dfl.DSgd, ["check"], True)())


def test_a_misspelled_form_is_an_error():
    @dataclass(frozen=True)
    class Own(dfl.DSgd):
        form: str = "act"

        def __post_init__(self): ...

    with pytest.raises(DflUnlearnError, match=r"^trainer.form: .* got 'act'"):
        trained(Own())
