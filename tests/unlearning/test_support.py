"""What a protocol supports is one record, and the released attributes still work."""

from dataclasses import dataclass, fields
from inspect import getdoc

import pytest
from sequences.custom_protocols import JustTrain, register
from sequences.settings import trained

from dfl_unlearn import (
    ForgetRequest,
    NewtonFisher,
    ProtocolSupport,
    RecordPlan,
    Retrain,
    RrDu,
    SimulationConfig,
    unlearn,
)
from dfl_unlearn.errors import UnsupportedModelError, UnsupportedRequestError
from dfl_unlearn.unlearning.compatibility import check_training_supported
from dfl_unlearn.unlearning.support import support_of


@dataclass(frozen=True, kw_only=True)
class Particular(JustTrain):
    supports = ProtocolSupport(
        needs=frozenset({"checkpoints"}),
        serves_local_layers=False,
        refuses_statistics="is particular",
    )


def test_released_attributes_declare_the_same_record():
    class Earlier:
        kinds, reads, serves_faults, from_zero = {"peer"}, {"models"}, True, True

    assert support_of(Earlier()) == ProtocolSupport(
        kinds={"peer"}, reads={"models"}, serves_faults=True, sums_before_release=True
    )
    assert support_of(object()) == ProtocolSupport()


def test_an_attribute_of_a_subclass_overrides_the_inherited_record():
    class OnlyPeers(Retrain):
        kinds = frozenset({"peer"})

    support = support_of(OnlyPeers())
    assert (support.kinds, support.claim) == ({"peer"}, "exact")


def test_a_custom_protocol_can_refuse_local_layers_and_statistics(monkeypatch):
    register(monkeypatch, {"particular": Particular})
    config = SimulationConfig.plain(local_layers=("0.bias",))
    with pytest.raises(UnsupportedRequestError, match="local_layers, got particular"):
        check_training_supported(config, Particular(), "particular")
    with pytest.raises(UnsupportedModelError, match="which is particular"):
        unlearn(trained("batch normalization"), ForgetRequest.class_(0), Particular())
    assert RecordPlan.for_protocols(Particular).parts == {"checkpoints"}


@pytest.mark.parametrize("kind", [NewtonFisher, RrDu])
def test_the_help_describes_every_hyperparameter(kind):
    undescribed = {
        f.name for f in fields(kind) if f"\n    {f.name}: " not in getdoc(kind)
    }
    assert not undescribed


@pytest.mark.parametrize("kind", [NewtonFisher, RrDu])
def test_the_help_gives_the_hyperparameters_before_the_example(kind):
    assert getdoc(kind).index("    epsilon: ") < getdoc(kind).index(">>> ")
