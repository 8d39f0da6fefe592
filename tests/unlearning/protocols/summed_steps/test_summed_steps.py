"""The summed steps of ``fast-retrain``: exactness, costs, and when they are chosen."""

import json
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
import torch
from replays import replay_request
from torch import nn

from dfl_unlearn import (
    FastRetrain,
    FlatModel,
    ForgetRequest,
    LocalSteps,
    NetworkClock,
    PeerData,
    SimulationConfig,
    commit_outcome,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.messages.transport import HEADER_BYTES
from dfl_unlearn.engine.trainers.client_sampling import ClientSampling
from dfl_unlearn.errors import InvalidHyperparameterError
from dfl_unlearn.unlearning.protocols import fast_retrain
from dfl_unlearn.unlearning.protocols.summed_steps import plan
from dfl_unlearn.unlearning.protocols.summed_steps.plan import reach
from dfl_unlearn.unlearning.protocols.summed_steps.step_rule import (
    orthogonalized,
    step_work,
)
from dfl_unlearn.unlearning.storage.attempt_folders import OutcomeFolder
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes

SUMMED = FastRetrain(solver="summed")
COSTS = {
    "gradients": "gradient_evaluations",
    "bytes": "payload_bytes",
    "simulated time": "simulated_seconds",
}
SIZES = [70, 31, 95, 44]
REQUEST = ForgetRequest.samples(2, [0, 7, 94])
CONFIG = SimulationConfig.plain(
    rounds=2, local=LocalSteps(batch_size=16), evaluate_every=0
)


def images(changed=(), shape=(1, 16, 16)):
    """Noisy copies of three patterns; the ``changed`` training samples are others."""
    draws, labels = np.random.default_rng(0), np.arange(300) % 3
    inputs = draws.normal(size=(3, *shape))[labels] + draws.normal(size=(300, *shape))
    inputs[list(changed)] *= -30
    *peers, test = zip(
        *(np.split(x, np.cumsum(SIZES)) for x in (inputs, labels)), strict=True
    )
    return PeerData.from_tensors(peers, test=test, num_classes=3)


def network(*middle):
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Flatten(), nn.Linear(256, 8), *middle, nn.ReLU(), nn.Linear(8, 3)
    )


def trained(*middle, changed=(), topology="path"):
    model = FlatModel.from_module(network(*middle), "cross-entropy", start="fresh")
    return simulate(topology, images(changed), model, CONFIG)


@pytest.mark.matrix
@pytest.mark.long
@pytest.mark.parametrize("layer", [nn.Identity(), nn.BatchNorm1d(8), nn.Dropout(0.3)])
@pytest.mark.parametrize(
    "asked",
    [REQUEST, ForgetRequest.whole_peer(3, departure="leave"), ForgetRequest.class_(1)],
)
def test_two_worlds_give_one_accurate_model(layer, asked):
    run = trained(layer)
    other = trained(layer, changed=np.flatnonzero(run.resolved(asked).mask(run.data)))
    assert not run.state.params.equal(other.state.params)
    one, two = (unlearn(each, asked, SUMMED) for each in (run, other))
    assert one.state.params.equal(two.state.params)
    assert one.messages.to_jsonl() == two.messages.to_jsonl()
    assert one.certificate == two.certificate
    assert one.certificate.status == "exact"
    assert one.recovery.test_accuracy[-1] > 0.95


@pytest.mark.parametrize(("topology", "links"), [("path", 3), ("server", 4)])
def test_every_message_and_the_algebra_are_counted(topology, links):
    run = trained(topology=topology)
    outcome, planned = unlearn(run, REQUEST, SUMMED), plan.StepPlan.of(run, 2)
    steps = [x for x in outcome.messages if x.kind == "summed step"]
    up, down = 4 * run.model.size, run.model.size + 4 * 4
    assert [x.nbytes - HEADER_BYTES for x in steps] == (
        [up] * links + [down] * links
    ) * planned.steps
    each = planned.batch_size + round(step_work(run.model))
    assert outcome.cost.sample_gradients == planned.steps * each
    assert any(f"{planned.steps} summed steps" in note for note in outcome.notes)


@pytest.mark.parametrize("shape", [(4, 9), (9, 4)])
def test_orthogonalization_is_that_of_the_singular_vectors(shape):
    matrix = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    left, _, right = torch.linalg.svd(matrix, full_matrices=False)
    torch.testing.assert_close(orthogonalized(matrix), left @ right, atol=2e-3, rtol=0)
    assert not orthogonalized(0 * matrix).any()


def planned_for(rounds, model, data=None):
    run = simulate("path", data or images(), model, CONFIG)
    return run.replaced(config=replace(CONFIG, rounds=rounds))


def test_the_default_takes_them_only_where_they_are_known_to_work():
    def solver(run, **fields):
        return FastRetrain(**fields).chosen_options(run)["solver"]

    run = planned_for(3000, network())
    assert solver(run) == "summed"
    assert solver(run, hops=9) == solver(run, solver="token") == "token"
    xavier, pretrained = network(), network()
    nn.init.xavier_normal_(xavier[1].weight)
    pretrained[1].weight.data += 0.05 * torch.randn(8, 1) * torch.randn(256)
    assert solver(planned_for(3000, pretrained)) == "token"
    table = planned_for(3000, network(), images(shape=(256,)))
    others = planned_for(2, network()), table, planned_for(3000, xavier)
    assert {solver(each) for each in others} == {"summed"}
    with pytest.raises(InvalidHyperparameterError, match="hops"):
        replace(SUMMED, hops=9)


def test_other_models_and_longer_training_aim_at_more_steps():
    def steps(run, **changes):
        return plan.least_steps(run.replaced(config=replace(CONFIG, **changes)))

    assert steps(trained()) == 20
    assert steps(trained(nn.BatchNorm1d(8))) == 90
    assert steps(trained(), local=LocalSteps(steps=600)) == 40


@pytest.mark.usefixtures("short_walks")
@pytest.mark.long
@pytest.mark.parametrize("begun", ["summed", "token"])
def test_an_attempt_is_resumed_and_replayed_with_its_solver(
    begun, tmp_path, monkeypatch
):
    def killed(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(plan, "least_steps", lambda *_: 3)
    memory, summed = trained(nn.BatchNorm1d(8), nn.Dropout(0.3)), begun == "summed"
    solvers = "token", "summed"
    run = memory.save(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(fast_retrain, "default_solver", lambda run: (solvers[summed], ""))
        patch.setattr(OutcomeFolder, "write", killed)
        expected = unlearn(run, REQUEST, "fast-retrain")
        with pytest.raises(KeyboardInterrupt):
            unlearn(run, REQUEST, "fast-retrain", folder=tmp_path)
    (file,) = tmp_path.glob("outcomes/*/attempt.json")
    attempt = json.loads(file.read_text())
    assert attempt.pop("chosen")["solver"] == ("summed" if summed else "token")
    monkeypatch.setattr(
        fast_retrain, "default_solver", lambda run: (solvers[not summed], "")
    )
    resumed = unlearn(run, REQUEST, "fast-retrain", folder=tmp_path)
    assert (resumed.protocol, resumed.cost.hops == 0) == (FastRetrain(), summed)
    commit_outcome(resumed)
    for outcome in (resumed, replay_request(memory, tmp_path, "r0")):
        assert outcome.state.params.equal(expected.state.params)


def test_many_peers_do_not_raise_the_passes_that_memorize_wrong_labels():
    data = PeerData.load("digits", peers=40)
    config = replace(CONFIG, rounds=1, local=LocalSteps(steps=10, batch_size=32))
    run = simulate("server", data, "mlp", config)
    with mock.patch.object(plan, "_LEAST_BATCH", 1):
        planned = plan.StepPlan.of(run.replaced(config=replace(config, rounds=60)), 0)
    assert 2.9 < planned.steps * planned.batch_size / len(data.store) <= 3


def test_a_long_training_raises_the_passes_only_with_augmentation():
    inputs, labels = torch.zeros(6000, 1, 16, 16), torch.arange(6000) % 12
    parts = list(zip(inputs.chunk(3), labels.chunk(3), strict=True))
    module = nn.Sequential(nn.Flatten(), nn.Linear(256, 4), nn.ReLU(), nn.Linear(4, 12))
    run = simulate(
        "server", PeerData.from_tensors(parts, test=parts[0]), module, CONFIG
    )
    assert plan.least_steps(run) == 90  # for more than ten classes

    def passes(**options):
        config = replace(CONFIG, rounds=2000, local=LocalSteps(epochs=1, **options))
        planned = plan.StepPlan.of(run.replaced(config=config), 0)
        return planned.steps * planned.batch_size / 6000

    assert 2.9 < passes() <= 3 < passes(flip=True)


def test_the_outcome_names_the_solver_and_what_exceeds_training():
    run = trained(topology="exponential")
    outcome, full = (unlearn(run, REQUEST, x) for x in ("fast-retrain", "retrain"))
    solver, planned, excess = outcome.notes[:3]
    assert solver.startswith("solver summed")
    assert solver.endswith("since a token cannot walk this topology")
    assert planned == (
        "plan: 20 steps of 128 samples, the shortest plan, which exceeds 80 % of "
        "training's gradients, bytes and simulated time"
    )
    for name, field in COSTS.items():
        ratio = getattr(outcome.cost, field) / getattr(full.cost, field)
        assert f"{ratio:,.2f} times the {name}" in excess
    longer = simulate("server", images(), run.model, replace(CONFIG, rounds=400))
    assert "cheaper" not in str(unlearn(longer, REQUEST, SUMMED))


def many_samples(count=4800, factor=1):
    """Unequal peers; ``factor`` scales the samples that ``REQUEST`` forgets."""
    draws = torch.Generator().manual_seed(0)
    inputs, labels = torch.randn(count, 256, generator=draws), torch.arange(count) % 3
    sizes = [count * share // 24 for share in (5, 2, 7, 3, 4, 3)]
    parts = list(zip(inputs.split(sizes), labels.split(sizes), strict=True))
    parts[2][0][[0, 7, 94]] *= factor
    return PeerData.from_tensors(parts, test=parts[0])


@pytest.mark.long
@pytest.mark.parametrize(
    ("topology", "settings", "binding"),
    [
        ("server", {"rounds": 30, "local": LocalSteps(epochs=1)}, "bytes"),
        ("server", {"rounds": 60, "trainer": ClientSampling(fraction=0.5)}, "bytes"),
        ("path", {"rounds": 120}, "simulated time"),
        ("complete", {"rounds": 200, "local": LocalSteps(batch_size=8)}, "gradients"),
    ],
)
def test_the_dearest_cost_ends_just_below_the_cap(topology, settings, binding):
    config = replace(CONFIG, **{"local": LocalSteps(steps=4)} | settings)
    run = simulate(topology, many_samples(), network(), config)
    fast, full = (unlearn(run, REQUEST, x) for x in ("fast-retrain", "retrain"))
    shares = {
        name: getattr(fast.cost, field) / getattr(full.cost, field)
        for name, field in COSTS.items()
    }
    assert 0.74 < shares[binding] == max(shares.values()) < 0.805
    assert fast.notes[1].endswith(f"capped at 80 % of training's {binding}")
    assert "cheaper" not in str(fast)


@pytest.mark.long
def test_the_cap_ignores_the_forget_set_the_clock_and_earlier_requests(tmp_path):
    config = replace(CONFIG, rounds=30, local=LocalSteps(epochs=1, batch_size=100))
    slow = replace(config, clock=NetworkClock(latency_s=9.0, speed_spread=1.0))
    run = simulate("server", many_samples(), network(), config, folder=tmp_path)
    other = simulate("server", many_samples(factor=-30), network(), slow)
    one = unlearn(run, REQUEST, "fast-retrain", folder=tmp_path)
    two = unlearn(other, REQUEST, "fast-retrain")
    assert not run.state.params.equal(other.state.params)
    assert one.state.params.equal(two.state.params)
    planned = plan.StepPlan.of(run, 2)
    assert planned.limit.startswith("capped")
    assert load_outcomes(run)[0].notes[1].endswith(planned.limit)
    fewer = run.data.without(run.resolved(ForgetRequest.whole_peer(2)))
    assert plan.StepPlan.of(replace(run, data=fewer), 2) == planned


def test_small_data_gets_three_passes_but_twenty_steps():
    for count, expected in ((1440, (33, 130)), (480, (20, 128))):
        planned = plan.StepPlan.of(planned_for(900, network(), many_samples(count)), 2)
        assert (planned.steps, planned.batch_size) == expected


@pytest.mark.parametrize("learned", [True, False])
def test_learned_embeddings_get_more_passes_and_no_cap(learned):
    words, labels = torch.arange(2400).view(-1, 2) % 50, torch.arange(1200) % 2
    parts = list(zip(words.chunk(3), labels.chunk(3), strict=True))
    table = nn.Embedding(50, 4).requires_grad_(learned)
    run = simulate(
        "server",
        PeerData.from_tensors(parts, test=parts[0]),
        nn.Sequential(table, nn.Flatten(), nn.Linear(8, 2)),
        CONFIG,
    )
    run = run.replaced(config=replace(CONFIG, rounds=18, local=LocalSteps(epochs=4)))
    planned = plan.StepPlan.of(run, 0)
    passes = planned.steps * planned.batch_size / 1200
    assert (planned.steps > 90, passes > 6) == (learned, learned)
    assert planned.limit.startswith("not capped") == learned


def test_a_transformer_takes_shorter_steps():
    plain, normalized = (
        trained().model,
        FlatModel.from_module(
            nn.Sequential(nn.Linear(4, 4), nn.LayerNorm(4)), nn.CrossEntropyLoss()
        ),
    )
    assert [reach(model) for model in (plain, normalized)] == [1.8, 1.0]
