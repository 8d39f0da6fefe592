"""Certificates for a language model rest on what its base model has seen."""

import pytest
from small_language import TEXTS, whole

from dfl_unlearn import ForgetRequest, SimulationConfig, simulate, unlearn
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.language.models import LanguageModel, LoraModel, peers_of


@pytest.mark.long
@pytest.mark.parametrize("kind", [LanguageModel, LoraModel])
@pytest.mark.parametrize(
    ("saw", "status"),
    [
        (None, "certified_conditional"),
        ("no_data", "exact"),
        ("other_data", "certified_conditional"),
        ("these_data", "heuristic"),
    ],
)
def test_retraining_is_exact_only_on_a_base_model_that_saw_no_data(kind, saw, status):
    base = whole()
    model = kind(base.network(base.start), base.encoder, saw=saw).on(TEXTS[:4])
    data = peers_of(model, [[0, 1], [2, 3]])
    run = simulate("complete", data, model, SimulationConfig.plain(rounds=1))
    certificate = unlearn(run, ForgetRequest.samples(0, [1]), "retrain").certificate
    assert certificate.status == status
    assert (f"{kind.__name__}(..., saw=" in certificate.to_text()) == (saw is None)
    assert model.lasting_condition == model.condition


def test_an_unknown_statement_is_rejected():
    base = whole()
    with pytest.raises(InvalidArgumentError, match="saw"):
        LoraModel(base.network(base.start), base.encoder, saw="nothing")
