"""R2D rewinds a model that was trained elsewhere, if its recipe allows that."""

import copy
import math
from dataclasses import replace

import pytest
import torch
from one_peer import local_task
from torch import nn

import dfl_unlearn as dfl
from dfl_unlearn.errors import (
    MissingInputError,
    MissingRecordError,
    UnsupportedRequestError,
)
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.methods.retrain import Retrain

STEPS, REWOUND, RATE, DECAY = 10, 4, 0.3, 0.02
DRAWS = torch.Generator().manual_seed(0)
X = torch.rand(30, 4, generator=DRAWS, dtype=torch.float64) / 2
Y = torch.randint(3, (30,), generator=DRAWS)
DATA = dfl.PeerData.from_tensors([(X, Y)], test=(X, Y), num_classes=3, norm_bound=1.0)
GONE = [1, 4, 17]
REQUEST = dfl.ForgetRequest.samples(0, GONE)
LOCAL = dfl.LocalSteps(batch_size=None, learning_rate=RATE, weight_decay=DECAY)
RECIPE = dfl.SimulationConfig.plain(rounds=STEPS, dtype="float64", local=LOCAL)
METHOD = dfl.R2d(steps=REWOUND, start="proximal", epsilon=None)
NOISED = dfl.AtPeer(method=replace(METHOD, epsilon=1.0))


def network(*more):
    module = nn.Sequential(nn.Linear(4, 5), nn.Softplus(), *more, nn.Linear(5, 3))
    draws = torch.Generator().manual_seed(1)
    for weights in module.parameters():
        nn.init.normal_(weights, std=0.5, generator=draws)
    return module.double()


def pytorch_loop(module, *, without=(), rate=lambda step: RATE):
    """Train a copy; the last ``REWOUND`` steps leave out some samples."""
    module = copy.deepcopy(module)
    optimizer = torch.optim.SGD(module.parameters(), RATE, weight_decay=DECAY)
    for step in range(STEPS):
        rows = [i for i in range(len(Y)) if i not in without or step < STEPS - REWOUND]
        optimizer.param_groups[0]["lr"] = rate(step)
        optimizer.zero_grad()
        nn.functional.cross_entropy(module(X[rows]), Y[rows]).backward()
        optimizer.step()
    return module


def imported(module, config=RECIPE):
    return dfl.TrainedRun.from_states(
        "single", DATA, module, [module.state_dict()], config
    )


def linear_runs():
    """Return a linear model trained here, and the same weights imported."""
    here = dfl.simulate("single", DATA, "logistic", RECIPE)
    states = here.state.params
    return here, dfl.TrainedRun.from_states("single", DATA, here.model, states, RECIPE)


def distance(outcome, module):
    flat = nn.utils.parameters_to_vector(module.parameters()).detach()
    return float((outcome.state.params[0] - flat).norm())


@pytest.mark.long
@pytest.mark.parametrize(
    ("schedule", "rate"),
    [
        ("constant", lambda step: RATE),
        ("inverse_sqrt", lambda step: RATE / math.sqrt(1 + step)),
    ],
)
def test_a_pytorch_model_is_rewound_like_one_that_was_trained_here(schedule, rate):
    config = replace(RECIPE, local=replace(LOCAL, lr_schedule=schedule))
    protocol, trained = dfl.AtPeer(method=METHOD), pytorch_loop(network(), rate=rate)
    outcome = dfl.unlearn(imported(trained, config), REQUEST, protocol)
    recorded = replace(config, record=dfl.RecordPlan(every=1), kernel="loop")
    here = dfl.simulate("single", DATA, network(), recorded)
    from_checkpoint = dfl.AtPeer(method=replace(METHOD, start="checkpoint"))
    for same in (protocol, from_checkpoint):
        expected = dfl.unlearn(here, REQUEST, same).state.params
        assert (outcome.state.params - expected).norm() < 1e-6
    assert distance(outcome, pytorch_loop(network(), without=GONE, rate=rate)) < 1e-6
    assert distance(outcome, trained) > 1e-3
    assert outcome.certificate is None
    assert "cannot be verified" in str(outcome)


def test_the_guarantee_is_conditional_on_the_recipe():
    here, elsewhere = (dfl.unlearn(run, REQUEST, NOISED) for run in linear_runs())
    assert here.certificate.status == "certified"
    claim = elsewhere.certificate
    assert claim.status == "certified_conditional"
    assert claim.reasons == ("training recipe: assumed",)
    assert (
        "10 full-batch gradient steps in float64, learning rate 0.3" in claim.to_text()
    )
    assert "training record" not in claim.to_text()
    assert claim.noise_std == pytest.approx(here.certificate.noise_std, rel=1e-9)


def test_the_noise_does_not_depend_on_the_imported_weights():
    _, run = linear_runs()
    other = dfl.TrainedRun.from_states(
        "single", DATA, run.model, 3 * run.state.params, RECIPE
    )
    first, second = (dfl.unlearn(x, REQUEST, NOISED).certificate for x in (run, other))
    assert first.noise_std == second.noise_std


def test_rewinding_all_steps_is_not_called_exact():
    everything = dfl.AtPeer(method=dfl.R2d(rewind=1.0, start="proximal"))
    claim = dfl.unlearn(linear_runs()[1], REQUEST, everything).certificate
    assert "training recipe: assumed" in claim.reasons
    assert claim.status != "exact"


@pytest.mark.long
def test_a_later_request_starts_from_the_same_checkpoint(tmp_path):
    protocol = dfl.AtPeer(method=METHOD)
    imported(pytorch_loop(network())).save(tmp_path / "run")
    run = dfl.load_run(tmp_path / "run", data=DATA, model=network())
    first = dfl.unlearn(run, REQUEST, protocol).as_run()
    second = dfl.unlearn(first, dfl.ForgetRequest.samples(0, [8, 9]), protocol)
    assert distance(second, pytorch_loop(network(), without=[*GONE, 8, 9])) < 1e-6


def test_a_later_guarantee_is_conditional_too():
    first = dfl.unlearn(linear_runs()[1], REQUEST, NOISED).as_run()
    second = dfl.unlearn(first, dfl.ForgetRequest.samples(0, [8, 9]), NOISED)
    assert "training recipe: assumed" in second.certificate.reasons


@pytest.mark.parametrize(
    ("local", "named"),
    [
        ({"batch_size": 8}, "batch_size=8 of 30 samples"),
        ({"momentum": 0.9}, "momentum"),
        ({"optimizer": "adam"}, "the optimizer adam"),
        ({"clip_norm": 1.0}, "clip_norm"),
    ],
)
def test_steps_that_cannot_be_undone_are_refused(local, named):
    run = imported(network(), replace(RECIPE, local=replace(LOCAL, **local)))
    with pytest.raises(UnsupportedRequestError, match=f"config: .* got {named};"):
        dfl.unlearn(run, REQUEST, NOISED)
    with pytest.raises(UnsupportedRequestError, match=named):
        METHOD.unlearn(local_task(run, REQUEST), RngTree(0))
    assert not run.ledger.entries
    assert dfl.unlearn(run, REQUEST, "retrain").state.round == STEPS  # the remedy


def test_random_layers_are_refused():
    with pytest.raises(UnsupportedRequestError, match="got dropout"):
        dfl.unlearn(imported(network(nn.Dropout(0.1))), REQUEST, NOISED)


def test_the_recipe_ends_when_anything_else_changes_the_model():
    _, run = linear_runs()
    tuned = dfl.unlearn(run, dfl.ForgetRequest.samples(0, [8]), "fine-tune").as_run()
    shifted = run.replaced(state=replace(run.state, params=run.state.params + 1))
    for changed in (run.train(2), tuned, shifted):
        with pytest.raises(MissingInputError, match="task: must have"):
            dfl.unlearn(changed, REQUEST, NOISED)


def test_neither_a_network_nor_another_method_takes_the_recipe():
    _, run = linear_runs()
    reshuffled = dfl.AtPeer(method=Retrain(coupled=False, seed_offset=1))
    with pytest.raises(MissingInputError, match="must have history"):
        dfl.unlearn(run, REQUEST, reshuffled)
    halves = [(X[:18], Y[:18]), (X[18:], Y[18:])]
    data = dfl.PeerData.from_tensors(halves, test=(X, Y), num_classes=3)
    states = run.state.params.expand(2, -1)
    pair = dfl.TrainedRun.from_states("path", data, run.model, states, RECIPE)
    with pytest.raises(MissingInputError, match="must have history"):
        dfl.unlearn(pair, REQUEST, NOISED)


@pytest.mark.parametrize("protocol", ["r2d", dfl.AtPeer(method=dfl.R2d())], ids=str)
def test_a_missing_checkpoint_names_the_start_that_works(protocol):
    with pytest.raises(MissingRecordError, match="start='proximal'"):
        dfl.unlearn(linear_runs()[1], REQUEST, protocol)
