"""``DpGossip(epsilon=...)`` calibrates the noise once, for the planned rounds."""

import math
from dataclasses import replace

import pytest
from private_runs import ONE, private_run, unit_data

from dfl_unlearn import (
    DpGossip,
    PrivacyBudget,
    SimulationConfig,
    Sweep,
    SweepView,
    load_run,
    plot,
    resume,
    run_sweep,
    simulate,
    unlearn,
    write_report,
)
from dfl_unlearn.errors import ConfigMismatchError, InvalidPrivacyParameterError

DATA = unit_data([5, 23, 9, 14])


@pytest.mark.matrix(cover=())
@pytest.mark.filterwarnings("ignore::RuntimeWarning", "ignore:Optimal order")
@pytest.mark.parametrize("rate", [0.1, 1.0])
@pytest.mark.parametrize(("target", "delta"), [(0.5, 1e-5), (3, 1e-6), (8, 1e-4)])
def test_the_run_meets_its_target_and_opacus_agrees(target, delta, rate):
    from opacus.accountants import PRVAccountant, RDPAccountant

    trainer = DpGossip(epsilon=target, delta=delta, rate=rate)
    run = private_run("path", data=DATA, trainer=trainer, rounds=30)
    assert run.privacy == (run.ledger.epsilon("*", "public", delta), delta, ())
    assert 0.999 * target < run.privacy.epsilon <= target
    assert f"ε = {target}, δ = {delta:g}" in str(run)
    # Full batches compose exactly, which RDP would overstate.
    theirs = PRVAccountant() if rate == 1 else RDPAccountant()
    theirs.history = [(run.config.trainer.noise_multiplier, rate, 30)]
    options = {"eps_error": 0.002 * target} if rate == 1 else {}
    assert theirs.get_epsilon(delta, **options) == pytest.approx(target, rel=0.01)
    noise = DpGossip(noise_multiplier=theirs.history[0][0], rate=rate)
    same = private_run("path", data=DATA, trainer=noise, rounds=30)
    assert same.state.params.equal(run.state.params)


def test_further_rounds_keep_the_noise(tmp_path):
    trainer = DpGossip(epsilon=2, delta=1e-6)
    config = replace(SimulationConfig.plain(rounds=50, trainer=trainer), rounds=6)
    run = simulate("path", DATA, "logistic", config, folder=tmp_path)
    assert load_run(tmp_path, data=DATA).privacy.epsilon == pytest.approx(2, rel=1e-3)
    longer = run.replaced(folder=None).train(4)
    with pytest.raises(ConfigMismatchError):
        resume(
            tmp_path,
            data=DATA,
            config=replace(config, trainer=replace(trainer, epsilon=3)),
        )
    resumed = resume(tmp_path, data=DATA, config=replace(config, rounds=10))
    assert resumed.config.trainer == longer.config.trainer == run.config.trainer
    assert resumed.state.params.equal(longer.state.params)
    assert resumed.privacy == longer.privacy
    assert longer.privacy.epsilon > 2.1
    assert (
        unlearn(longer, ONE, "retrain").reference.config.trainer == run.config.trainer
    )


@pytest.mark.parametrize("rate", [0.2, 1])
def test_a_target_fits_a_budget_of_its_size(rate):
    budget = PrivacyBudget(epsilon_max=1, delta_max=1e-7)
    run = private_run(trainer=DpGossip(epsilon=1, rate=rate), privacy_budget=budget)
    assert run.ledger.remaining("*", "public") < 1e-3


@pytest.mark.parametrize(
    ("fields", "named"),
    [
        ({"epsilon": 0}, "epsilon"),
        ({"epsilon": math.inf}, "epsilon"),
        ({"epsilon": 1, "delta": 1}, "delta"),
        ({"epsilon": 1, "noise_multiplier": 2}, "noise_multiplier"),
        ({"epsilon": 1, "delta": 1e-6}, "trainer.delta"),
    ],
)
def test_a_contradiction_is_named(fields, named):
    with pytest.raises(InvalidPrivacyParameterError, match=f"^{named}:"):
        SimulationConfig.plain(
            trainer=DpGossip(**fields), privacy_budget=PrivacyBudget(epsilon_max=5)
        )


@pytest.mark.long
def test_the_target_is_the_axis_of_a_sweep_and_its_figure(tmp_path):
    sweep = Sweep(
        base={
            "topology": {"use": "ring", "n": 4},
            "data": {"use": "gaussian-classes"},
            "training": {
                "converge": False,
                "rounds": 5,
                "trainer": {"use": "dp-gossip", "delta": 1e-6},
            },
            "forget": [{"kind": "samples", "peer": 1, "fraction": 0.05}],
            "unlearning": [
                {"use": x} for x in ("dp-gossip", "retrain", "newton-fisher")
            ],
        },
        axes={"topology.use": ["ring", "path"], "training.trainer.epsilon": [0.5, 4]},
        seeds=(0,),
    )
    run_sweep(sweep, tmp_path / "sweep")
    view = SweepView.open(tmp_path / "sweep")
    rows = view.summary().query("metric == 'test-accuracy' and world == 'after'")
    spent = rows["retained_epsilon"] / rows["training.trainer.epsilon"]
    by_protocol = spent.groupby(rows["protocol"]).agg(list)
    assert by_protocol["dp-gossip"] == pytest.approx([1] * 4, rel=1e-3)
    assert all(1.1 < ratio < 2 for ratio in by_protocol["retrain"])
    assert by_protocol["newton-fisher"] == [math.inf] * 4
    figure = plot(view, "privacy-utility", overlay="topology")
    drawn = {x for axes in figure.axes for line in axes.lines for x in line.get_xdata()}
    assert drawn == {0.5, 4}
    assert "training" in figure.axes[0].get_xlabel()
    legend = [text.get_text() for text in figure.legends[0].texts]
    assert [x.split()[0] for x in legend if "inf" in x] == ["newton-fisher"]
    assert "retained ε" in str(view)
    assert "retained ε" in write_report(view, tmp_path / "report.html").read_text()
