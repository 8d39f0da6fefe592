"""Fixtures that shrink a default for the tests that do not depend on its size."""

from dataclasses import replace

import pytest


@pytest.fixture
def short_walks(monkeypatch):
    """A default token takes dozens of hops, not 500 or more."""
    from dfl_unlearn.unlearning.protocols.rr_du import walk_hyperparameters

    for name in ("_LEAST_HOPS", "_ENOUGH_HOPS", "_LEAST_LAP_HOPS"):
        monkeypatch.setattr(walk_hyperparameters, name, 30)
    monkeypatch.setattr(walk_hyperparameters, "_HOPS_PER_PEER", 8)


@pytest.fixture
def few_shadows(monkeypatch):
    """Likelihood-ratio attacks train the fewest shadow runs that work."""
    from dfl_unlearn.evaluation import lira

    monkeypatch.setattr(lira, "SHADOWS", 6)


@pytest.fixture
def one_figure(monkeypatch):
    """An experiment saves its figure of the accuracy, and not a dozen others."""
    from dfl_unlearn.reporting.plots import plots

    plots.names()  # loads them
    monkeypatch.setattr(plots, "names", lambda: ("accuracy",))


@pytest.fixture
def short_answers(monkeypatch):
    """A language model's scored answers end after three tokens."""
    from dfl_unlearn.language import language_model

    generate = language_model.generate_greedy

    def shortened(network, tokenizer, inputs, most_tokens):
        return generate(network, tokenizer, inputs, min(most_tokens, 3))

    monkeypatch.setattr(language_model, "generate_greedy", shortened)


@pytest.fixture(scope="module")
def short_graph_training():
    """A GNN trains for 30 epochs by default, not 200."""
    from dfl_unlearn.graph import training

    default = training.default_recipe
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            training, "default_recipe", lambda x: replace(default(x), epochs=30)
        )
        yield


@pytest.fixture
def quick_judge(monkeypatch):
    """The judge of generated images trains for 40 steps, not 600."""
    from dfl_unlearn.models import image_judge

    monkeypatch.setattr(image_judge, "STEPS", 40)
