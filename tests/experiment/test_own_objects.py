"""A user's trainer or metric works as an object, wherever a protocol does."""

from dataclasses import dataclass

import numpy as np
import pytest
import torch

import dfl_unlearn as dfl
from dfl_unlearn.errors import InvalidArgumentError, UnknownNameError
from dfl_unlearn.unlearning.single_model.workspace import LocalWork

pytestmark = pytest.mark.usefixtures("temporary_names")

DATA = dfl.PeerData.load("gaussian-classes", peers=4)
REQUEST = dfl.ForgetRequest.whole_peer(1)
TUNE = dfl.FineTune(rounds=2)


@dataclass(frozen=True, kw_only=True)
class HalfStep(dfl.DSgd):
    share: float = 0.5

    def combine(self, heard, t):
        return heard.own.lerp(heard.average(), self.share)


class Plain:
    form, slots, mixed = "atc", (), ("params",)

    def check(self, config): ...
    def start(self, rows, work, t): ...
    def after(self, old, new, work, t): ...
    def before(self, rows, work, t):
        return work.steps(t, rows["params"], rows)


class WithArgument(dfl.DSgd):
    def __init__(self, share=0.5):
        vars(self).update(vars(dfl.DSgd()), share=share)


def norm(view):
    return view.state.params.norm(dim=1)


def constant(value):
    return lambda view: torch.tensor(value)


def trained(trainer=None, **more):
    return dfl.simulate(
        "ring", DATA, "logistic", rounds=3, seed=0, trainer=trainer, **more
    )


def test_registration_changes_neither_the_models_nor_the_key_of_the_noise():
    run = trained(HalfStep())
    before = dfl.unlearn(run, REQUEST, TUNE)
    assert dfl.trainers.find(HalfStep) is None
    dfl.trainers.register("half-step")(HalfStep)
    after = dfl.unlearn(run, REQUEST, TUNE)
    assert torch.equal(before.state.params, after.state.params)
    assert before.attempt == after.attempt
    assert (
        dfl.unlearn(trained(HalfStep(share=0.4)), REQUEST, TUNE).attempt
        != after.attempt
    )


def test_a_trainer_that_is_no_dataclass_has_a_repeatable_key():
    runs = trained(Plain()), trained(Plain()), trained(dfl.DSgd())
    first, second, ours = (dfl.unlearn(run, REQUEST, TUNE) for run in runs)
    assert first.attempt == second.attempt != ours.attempt
    assert torch.equal(first.state.params, ours.state.params)


def test_a_stored_trainer_needs_its_name_only_in_another_program(tmp_path, monkeypatch):
    run = trained(HalfStep(share=0.3), folder=tmp_path / "run")
    assert dfl.unlearn(run, REQUEST, TUNE).status == "complete"
    assert dfl.load_run(run.folder, data=DATA).config.trainer == HalfStep(share=0.3)
    monkeypatch.delitem(dfl.trainers._entries, "half-step")
    with pytest.raises(UnknownNameError, match=r"@trainers.register\('half-step'\)"):
        dfl.load_run(run.folder, data=DATA)


@pytest.mark.parametrize(
    ("trainer", "remedy"),
    [
        (Plain(), "add @dataclass"),
        (WithArgument(0.1), "make its arguments its fields"),
        (HalfStep(share=torch.tensor(0.5)), "move other values"),
    ],
)
def test_a_trainer_that_cannot_be_stored_is_refused_at_once(trainer, remedy, tmp_path):
    with pytest.raises(InvalidArgumentError, match=remedy):
        trained(trainer, folder=tmp_path / "run")
    with pytest.raises(InvalidArgumentError, match=remedy):
        dfl.benchmark(
            "ring",
            DATA,
            "logistic",
            request=REQUEST,
            trainer=trainer,
            folder=tmp_path / "sweep",
        )
    assert not list(tmp_path.iterdir())


def test_a_function_is_a_metric_only_where_it_is_named():
    run = trained()
    outcome = dfl.unlearn(run, REQUEST, TUNE)
    for scored in run, outcome:
        rows = dfl.evaluate(scored, norm, "after").rows
        (row,) = (x for x in rows if (x["metric"], x["peer"]) == ("norm", 0))
        assert row["value"] == pytest.approx(float(scored.state.params[0].norm()))
    assert "norm" not in {row["metric"] for row in dfl.evaluate(run).rows}
    rows = dfl.evaluate(run, constant(1.0), optional=[constant(2.0)]).rows
    assert {x["metric"]: x["value"] for x in rows} == {"lambda": 1, "lambda-2": 2}
    dfl.metrics.register("norm")(norm)
    assert dfl.metrics.get("norm") is norm


@pytest.mark.long
@pytest.mark.parametrize("asked", [REQUEST, [REQUEST]])
def test_a_comparison_keeps_its_metric_when_another_takes_the_name(asked):
    run = trained(HalfStep())
    results = [
        dfl.compare(run, asked, TUNE, metrics=constant(value), reference=False)
        for value in (1.0, 2.0)
    ]
    assert [each.to_frame()["lambda"].iloc[-1] for each in results] == [1, 2]


@pytest.mark.long
@pytest.mark.parametrize("jobs", [1, 2])
def test_a_sweep_tells_apart_two_trainers_of_one_name(jobs):
    def mixing(share):
        @dataclass(frozen=True)
        class Mix(dfl.DSgd):
            def combine(self, heard, t):
                return heard.own.lerp(heard.average(), share)

        return Mix()

    both = [mixing(0.1), mixing(0.9)]
    result = dfl.benchmark(
        "ring",
        DATA,
        "logistic",
        request=None,
        trainer=both,
        metrics=norm,
        rounds=3,
        seeds=[0],
        jobs=jobs,
    )
    expected = [float(trained(x).state.params.norm(dim=1).mean()) for x in both]
    assert expected[0] != pytest.approx(expected[1])
    assert list(result.to_frame()["norm"]) == pytest.approx(expected)


@pytest.mark.long
@pytest.mark.usefixtures("temporary_names")
@pytest.mark.parametrize("wrapped", [False, True])
def test_a_method_needs_no_registration(wrapped):
    @dataclass(frozen=True)
    class Halve:
        uses = frozenset({"retain_inputs", "retain_labels"})

        def unlearn(self, task, rng):
            return LocalWork(task, rng, params=task.params / 2).outcome()

    data = dfl.PeerData.load("gaussian-classes", peers=4)
    request = dfl.ForgetRequest.samples(1, [0])
    given = dfl.AtPeer(method=Halve(), gossip_rounds=0) if wrapped else Halve()
    run = dfl.simulate("ring", data, "logistic", rounds=2)
    outcome = dfl.unlearn(run, request, given)
    assert outcome.label.startswith("at-peer.halve")
    assert not wrapped or outcome.state.params[1].equal(run.state.params[1] / 2)
    sweep = dfl.benchmark(
        "ring", data, request=request, protocols=[given], rounds=2, progress=False
    )
    assert sweep.to_frame()["test-accuracy"].notna().all()


@pytest.mark.usefixtures("temporary_names")
def test_a_comparison_takes_fields_that_json_lacks():
    @dataclass(frozen=True)
    class Clip:
        bound: float = np.inf
        optimizer: type = torch.optim.SGD

        def unlearn(self, run, request, rng):
            peers = dfl.ProtocolContext(self, run, request)
            peers.adopt(peers.models.clamp(max=self.bound))
            return peers.outcome()

    data = dfl.PeerData.load("gaussian-classes", peers=4)
    run = dfl.simulate("ring", data, "logistic", rounds=2)
    given = [Clip(), Clip(np.float32(0.5)), dfl.FineTune(rounds=np.int64(2))]
    result = dfl.compare(run, dfl.ForgetRequest.samples(1, [0]), given)
    assert [each.protocol for each in result.outcomes][:3] == given
    assert result.outcomes[0].state.params.equal(run.state.params)
