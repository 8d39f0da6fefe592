"""The remaining influence: its values, its twin, and the claims that it refutes."""

import math
import sys
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import networkx as nx
import numpy as np
import pytest
import torch
from exported_tables import markdown_rows
from networks import blobs, full_batch
from oracles.gossip import metropolis_hastings
from oracles.twin import distances_around_fine_tuning, twin_samples
from sequences import settings
from sequences.custom_protocols import register
from sequences.events import requests
from sequences.expected_refusals import is_refused

from dfl_unlearn import (
    ExecutionConfig,
    FineTune,
    ForgetRequest,
    LocalSteps,
    NewtonFisher,
    PeerData,
    ProtocolContext,
    ResultsView,
    Retrain,
    SimulationConfig,
    TrainedRun,
    benchmark,
    compare,
    evaluate,
    influence,
    load_run,
    simulate,
    unlearn,
    zoo,
)
from dfl_unlearn.accounting.certificate import Assumption
from dfl_unlearn.data.reuse import reusing_data
from dfl_unlearn.errors import (
    DflUnlearnError,
    MissingInputError,
    MissingRecordError,
    UnsupportedRequestError,
)
from dfl_unlearn.evaluation.metric_by_round import metric_by_round
from dfl_unlearn.evaluation.refutation import (
    PARAMETER_DISTANCE,
    PREDICTION_DISTANCE,
    REMAINING_EFFECT,
    REMAINING_INFLUENCE,
    TWIN_METRICS,
    claims_exactness,
    refutation,
)
from dfl_unlearn.evaluation.tables.metric_table import ResultsTable
from dfl_unlearn.evaluation.twin import twin_outcome as twins
from dfl_unlearn.graph import load_graph, partition_graph, peers_of
from dfl_unlearn.reporting.report import report_page
from dfl_unlearn.reporting.results.comparison_rows import COLUMNS
from dfl_unlearn.unlearning.certificates.rounding_margin import ROUNDING
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes
from dfl_unlearn.unlearning.support import support_of

EDGES = [(0, 1), (1, 2), (2, 3), (3, 4), (1, 3)]
DATA = blobs([12, 7, 9, 10, 8], features=3, dtype=np.float64)
L2, RATE, ROUNDS, SEED = 0.3, 0.07, 12, 5
SAMPLES = ForgetRequest.samples(2, [0, 4, 5])
BOTH = [REMAINING_INFLUENCE, REMAINING_EFFECT]
TUNING = FineTune(rounds=3, learning_rate=RATE)


def train(data=DATA, rounds=ROUNDS, **options):
    model = zoo.build("logistic", input_shape=(3,), num_classes=3, l2=L2)
    config = full_batch("atc", rounds, RATE, seed=SEED, peer_weighting="uniform")
    return simulate(nx.Graph(EDGES), data, model, config, **options)


trained = cache(train)


def at_peers(table, metric, world="after"):
    rows = table.filter(metric=metric, world=world).rows
    return np.array([row["value"] for row in rows if row["peer"] >= 0])


def measured(run, request=SAMPLES, protocol=TUNING):
    return at_peers(evaluate(unlearn(run, request, protocol), BOTH), BOTH[0])


@pytest.fixture
def trainings(monkeypatch):
    """The twins that are trained during a test."""
    found, repeat = [], twins.repeat_training

    def counted(*arguments):
        found.append(repeat(*arguments))
        return found[-1]

    monkeypatch.setattr(twins, "repeat_training", counted)
    return found


@pytest.mark.parametrize(
    "asked", [SAMPLES, ForgetRequest.whole_peer(3), ForgetRequest.class_(1)], ids=repr
)
def test_the_metrics_agree_with_two_worlds_in_plain_loops(asked):
    run = trained()
    before, after = distances_around_fine_tuning(
        run.record.initial.numpy(),
        DATA.store.inputs.numpy(),
        DATA.store.labels.numpy(),
        DATA.owner,
        asked.mask(DATA),
        seed=SEED,
        keep_labels=asked.kind == "class",
        tuning_rounds=3,
        weights=metropolis_hastings(5, EDGES),
        rounds=ROUNDS,
        rate=RATE,
        l2=L2,
    )
    table = evaluate(unlearn(run, asked, TUNING), TWIN_METRICS)
    assert 0.1 < after[0].mean() / before[0].mean() < 0.99
    for world, apart in (("before", before), ("after", after)):
        expected = [*(apart / before.mean(axis=1, keepdims=True)), *apart]
        for name, values in zip(TWIN_METRICS, expected, strict=True):
            np.testing.assert_allclose(at_peers(table, name, world), values, rtol=1e-6)


def test_the_effect_of_a_regression_is_the_mean_absolute_difference():
    inputs = DATA.store.inputs.numpy()
    targets = inputs @ [1.0, -2.0, 0.5] + DATA.store.labels.numpy()
    gone = SAMPLES.mask(DATA)
    other = twin_samples(inputs, targets, gone, seed=0, keep_labels=False)
    runs = []
    for x, y in ((inputs, targets), other):
        parts = [(x[DATA.rows(i)], y[DATA.rows(i)]) for i in range(5)]
        data = PeerData.from_tensors(parts, test=(inputs, targets))
        runs.append(simulate("ring", data, "linear", full_batch("atc", 6, 0.02)))
    table = evaluate(unlearn(runs[0], SAMPLES, "fine-tune"), PREDICTION_DISTANCE)
    forgotten = torch.from_numpy(inputs[gone])
    with torch.no_grad():
        ours, theirs = ([run.module(i)(forgotten) for i in range(5)] for run in runs)
    expected = (torch.stack(ours) - torch.stack(theirs)).abs().flatten(1).mean(1)
    found = at_peers(table, PREDICTION_DISTANCE, "before")
    np.testing.assert_allclose(found, expected, rtol=1e-6)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.long
@pytest.mark.matrix(
    cover=(), also=["ridge", "table", "table, four faults", "private, contracting"]
)
@pytest.mark.parametrize("setting", settings.SETTINGS)
def test_every_exact_protocol_leaves_nothing(setting):
    run, exact = settings.trained(setting), set()
    names = TWIN_METRICS
    if setting == "image generator":  # it predicts no labels
        names = ("remaining-influence", PARAMETER_DISTANCE)
    claiming = [
        each
        for each in requests()
        if each.kind in ("samples", "class", "peer")
        and each.options in ("", "reentry=rewind_network", "rewind=1.0")
        and support_of(each.protocol).claim
    ]
    with reusing_data():
        for each in sorted(claiming, key=lambda each: each.kind):
            fresh = replace(run, refusals=type(run.refusals)())
            if is_refused(setting, each):
                with pytest.raises(DflUnlearnError):
                    each.outcome(fresh)
                continue
            outcome = each.outcome(fresh)
            if claims_exactness(outcome.certificate):
                table = evaluate(outcome, names)
                assert at_peers(table, PARAMETER_DISTANCE, "before").any(), each
                assert not at_peers(table, names).any(), each
                assert not table.refutations
                exact.add(each.family)
    assert "retrain" in exact
    if names != TWIN_METRICS:
        retrained = unlearn(run, ForgetRequest.class_(1), "retrain")
        with pytest.raises(DflUnlearnError, match="needs predictions of the labels"):
            evaluate(retrained, "remaining-effect")
    if setting == "ridge":
        assert {"one-shot-newton", "fast-retrain"} <= exact
    if setting.startswith("table") and run.config.private is None:
        assert {"short-retrain", "fast-retrain"} <= exact


@dataclass(frozen=True, kw_only=True)
class Leaky:
    """Retrains, keeps a part of the old models, and copies retraining's certificate."""

    part: float = 1e-3
    rounding: float = 0.0

    def unlearn(self, run, request, rng):
        fresh = Retrain().unlearn(run, request, rng)
        params = fresh.state.params + self.part * run.state.params
        claim = fresh.certificate
        if self.rounding:
            bound = Assumption(name=ROUNDING, value=self.rounding, source="proven")
            claim = replace(claim, assumptions=(*claim.assumptions, bound))
        state = replace(fresh.state, params=params)
        return replace(fresh, protocol=self, state=state, certificate=claim)


@dataclass(frozen=True, kw_only=True)
class Unseeded:
    def unlearn(self, run, request, rng):
        peers = ProtocolContext(self, run, request)
        noise = np.random.default_rng().normal(size=peers.models.shape)
        peers.adopt(peers.models + torch.from_numpy(noise))
        return peers.outcome()


@pytest.fixture
def own_protocols(monkeypatch):
    register(monkeypatch, {"leaky": Leaky, "unseeded": Unseeded})


@pytest.mark.usefixtures("own_protocols")
def test_a_leak_of_a_thousandth_refutes_a_claim_of_exactness(caplog):
    outcome = unlearn(trained(), SAMPLES, Leaky())
    assert outcome.certificate.status == "exact"
    table = evaluate(outcome, REMAINING_INFLUENCE)
    assert at_peers(table, REMAINING_INFLUENCE).mean() == pytest.approx(1e-3)
    for shown in (table, table.filter(world="after"), ResultsTable.concat([table])):
        assert str(shown).startswith("WARNING: leaky, request r0: The claim of exact")
        assert "remaining-influence is 0.1 %" in shown._repr_html_()
    assert "is refuted" in caplog.text
    page = report_page(ResultsView.of(outcome, [table]))
    assert "<strong>leaky: The claim of exact unlearning is refuted" in page
    honest = evaluate(unlearn(trained(), SAMPLES, Leaky(part=0.0)), BOTH)
    assert "WARNING" not in str(honest)


@pytest.mark.parametrize(
    ("mean", "deviation", "shown"),
    [
        (1.0, 2e-16, ("100.0", "0.0")),
        (9e-5, 1.2e-5, ("0.009", "0.001")),
        (1e-5, 4.4e-6, ("0.001", "0.0004")),
        (1e-4, 3e-7, ("0.01", "0")),
    ],
)
def test_a_small_remainder_is_shown_but_not_its_rounding(mean, deviation, shown):
    column = COLUMNS[REMAINING_INFLUENCE]
    texts = column.format_number(mean), column.format_deviation(deviation, mean)
    assert texts == shown


@pytest.mark.usefixtures("own_protocols")
def test_every_table_marks_a_refuted_claim():
    protocols, measured = [Leaky(), "retrain"], {"metrics": BOTH}
    compared = compare(trained(), SAMPLES, protocols, **measured)
    study = {"request": SAMPLES, "protocols": protocols, "rounds": 6, "jobs": 1}
    benchmarked = benchmark("ring", DATA, **study, **measured)
    assert "The claim of exactness is refuted for leaky." in " ".join(
        str(compared).split()
    )
    for result in (compared, benchmarked):
        assert result.notes[0].kind == "refuted"
        assert r"leaky\textsuperscript{H} & " in result.to_latex()
        exported = map(" ".join, markdown_rows(result.to_markdown()))
        for text in (str(result), "\n".join(exported)):
            marked = [line for line in text.splitlines() if "REFUTED" in line]
            assert marked
            assert all("leaky" in line for line in marked)
    for frame in (compared.to_frame(), benchmarked.to_frame().set_index("method")):
        assert frame["refuted"].dropna().to_dict() == {"leaky": True}


@pytest.mark.usefixtures("own_protocols")
@pytest.mark.parametrize(("share", "refuted"), [(0.49, True), (0.51, False)])
def test_rounding_is_allowed_for_as_far_as_the_certificate_states(share, refuted):
    table = evaluate(unlearn(trained(), SAMPLES, Leaky()), PARAMETER_DISTANCE)
    rounding = share * at_peers(table, PARAMETER_DISTANCE).mean()
    outcome = unlearn(trained(), SAMPLES, Leaky(rounding=rounding))
    assert bool(evaluate(outcome, TWIN_METRICS).refutations) == refuted


def test_only_a_claim_of_exactness_can_be_refuted():
    run, left = trained(), {REMAINING_EFFECT: 1e-12}
    exact = unlearn(run, SAMPLES, "retrain").certificate
    adaptive = unlearn(run, replace(SAMPLES, adaptive=True), "retrain").certificate
    assert adaptive.status == "certified_conditional"
    assert refutation(exact, left)
    assert refutation(adaptive, left)
    assert not refutation(exact, {REMAINING_EFFECT: math.nan, "gap": 1.0})
    assert not refutation(unlearn(run, SAMPLES, "newton-fisher").certificate, left)
    assert not refutation(None, left)


def files_of(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_the_twin_shares_the_noise_and_leaves_no_trace(tmp_path):
    run = train(folder=tmp_path)
    noisy = NewtonFisher(epsilon=1e-3)
    outcomes = [
        unlearn(run, SAMPLES, protocol, folder=tmp_path)
        for protocol in (noisy, "retrain")
    ]
    files, entries = files_of(tmp_path), outcomes[0].ledger.entries
    tables = [evaluate(outcome, TWIN_METRICS) for outcome in outcomes]
    noise = outcomes[0].certificate.noise_std
    assert 0 < at_peers(tables[0], PARAMETER_DISTANCE).max() < noise / 100
    assert files_of(tmp_path) == files
    assert (outcomes[0].ledger.entries, run.ledger.entries) == (entries, ())
    stored = load_outcomes(load_run(tmp_path, data=DATA, model=run.model))
    for outcome in stored:
        (table,) = (x for x in tables if x.rows[0]["protocol"] == outcome.label)
        again = evaluate(outcome, TWIN_METRICS)
        assert at_peers(again, BOTH).tolist() == at_peers(table, BOTH).tolist()


def test_one_twin_serves_all_protocols_and_only_if_a_metric_is_named(trainings):
    protocols = [TUNING, "negation", "retrain"]
    plain = compare(trained(), SAMPLES, protocols)
    assert REMAINING_INFLUENCE not in f"{plain}{plain.table}"
    assert not trainings
    result = compare(trained(), SAMPLES, protocols, metrics=BOTH)
    frame = result.to_frame()
    assert frame.loc["before", BOTH].tolist() == pytest.approx([1, 1])
    assert frame.loc["retrain", BOTH].tolist() == [0, 0]
    evaluate(result["negation"], PARAMETER_DISTANCE)
    assert len(trainings) == 1


@pytest.mark.long
def test_a_benchmark_trains_one_twin_per_seed(trainings, tmp_path):
    result = benchmark(
        "ring",
        DATA,
        rounds=6,
        request=SAMPLES,
        protocols=["fine-tune", "negation", "retrain"],
        metrics=BOTH,
        seeds=[0, 1],
        jobs=1,
        folder=tmp_path,
    )
    values = result.to_frame().set_index("method")[REMAINING_INFLUENCE]
    assert values["retrain"] == 0 < values["fine-tune"]
    assert len(trainings) == 2


def test_a_peer_that_leaves_is_in_neither_mean():
    leaving = ForgetRequest.whole_peer(4, departure="leave")
    table = evaluate(unlearn(trained(), leaving, TUNING), BOTH)
    before = at_peers(table, REMAINING_INFLUENCE, "before")
    assert len(before) == 4
    assert before.mean() == pytest.approx(1)


def test_an_extended_run_is_rewound_to_the_same_checkpoint_in_both_worlds(trainings):
    run = train(rounds=20).train(25)
    assert [*run.record.checkpoints] != [*train(rounds=45).record.checkpoints]
    measured(run, protocol="r2d")
    assert [*trainings[0].record.checkpoints] == [*run.record.checkpoints]
    assert measured(run).tolist() == measured(train(rounds=45)).tolist()


def test_the_twin_repeats_a_join():
    run = trained().join(DATA.test, neighbors=[0, 4]).train(2)
    table = evaluate(unlearn(run, ForgetRequest.whole_peer(5), "retrain"), BOTH)
    reached = at_peers(table, REMAINING_INFLUENCE, "before") > 0
    assert reached.tolist() == [True, True, False, True, True, True]
    assert not at_peers(table, BOTH).any()


def test_images_and_several_labels_are_measured():
    draws = np.random.default_rng(0)
    images = draws.integers(256, size=(30, 1, 4, 4), dtype=np.uint8)
    labels = draws.integers(2, size=(30, 3))
    *parts, test = [(images[a:b], labels[a:b]) for a, b in ((0, 9), (9, 20), (20, 30))]
    config = SimulationConfig.plain(
        rounds=4, local=LocalSteps(batch_size=4, momentum=0.5)
    )
    run = simulate("complete", PeerData.from_tensors(parts, test=test), "mlp", config)
    outcome = unlearn(run, ForgetRequest.samples(1, [2, 3]), "fine-tune")
    values = at_peers(evaluate(outcome, PREDICTION_DISTANCE), PREDICTION_DISTANCE)
    assert values.shape == (2,)
    assert ((values > 0) & (values < 1)).all()


@pytest.mark.ray
@pytest.mark.usefixtures("shared_ray")
def test_a_run_on_ray_has_the_same_values():
    run = train(execution=ExecutionConfig(engine="ray", workers=2))
    assert measured(run).tolist() == measured(trained()).tolist()


def after_a_request(run):
    return unlearn(run, ForgetRequest.samples(0, [1, 2]), TUNING).as_run()


def test_the_twin_repeats_earlier_requests_and_the_rounds_between_them():
    earlier = [
        (ForgetRequest.samples(0, [1, 2]), "newton-fisher"),
        (ForgetRequest.whole_peer(4, departure="leave"), "fine-tune"),
        (ForgetRequest.samples(3, [0, 5]), "negation"),
    ]

    def last_outcome(data):
        run = train(data)
        for asked, protocol in earlier:
            run = unlearn(run, asked, protocol).as_run().train(2)
        return unlearn(run, SAMPLES, TUNING)

    ours = last_outcome(DATA)
    replacements = twins.Replacements.draw(ours.run, ours.request)
    assert ours.run.data.keep[replacements.sources].all()
    theirs = last_outcome(replacements.applied_to(DATA))
    table = evaluate(ours, PARAMETER_DISTANCE)
    for world, one, other in ("before", ours.run, theirs.run), ("after", ours, theirs):
        expected = (one.state.params - other.state.params).norm(dim=1)[:4]
        np.testing.assert_allclose(at_peers(table, PARAMETER_DISTANCE, world), expected)


def test_a_run_keeps_no_earlier_models_and_stores_nothing_for_the_twin(tmp_path):
    run = after_a_request(trained())
    origin = run.carried_out[0].repeatable.origin
    models = origin.state.params, *origin.record.checkpoints.values()
    assert [each.numel() for each in models] == [0] * 6
    run.save(tmp_path)
    with pytest.raises(UnsupportedRequestError, match="request r0 from a run folder"):
        measured(load_run(tmp_path, data=DATA, model=run.model))


def changed_samples(run):
    store = replace(DATA.store, inputs=DATA.store.inputs * 1.01)
    return run.replaced(data=replace(DATA, store=store))


UNREPEATABLE = {
    "other code trained": lambda run: TrainedRun.from_states(
        run.topology, DATA, run.model, run.state.params, run.config
    ),
    "were replaced": lambda run: run.replaced(state=run.state),
    "other models from the same samples": changed_samples,
    "joined later": lambda run: after_a_request(run).join(DATA.test, neighbors=[1]),
    "same samples and seed": lambda run: replace(after_a_request(run), state=run.state),
}


@pytest.mark.parametrize("reason", UNREPEATABLE)
def test_a_run_that_cannot_be_repeated_is_refused(reason):
    with pytest.raises(UnsupportedRequestError, match=reason):
        measured(UNREPEATABLE[reason](trained()))


@pytest.mark.usefixtures("own_protocols")
@pytest.mark.parametrize(
    ("protocol", "reason"),
    [
        (NewtonFisher(noise_mode="secure"), "got secure noise"),
        (Unseeded(), "other models from unseeded on the same run"),
    ],
)
def test_noise_that_the_twin_cannot_share_is_refused(protocol, reason):
    with pytest.raises(UnsupportedRequestError, match=reason):
        measured(trained(), protocol=protocol)


def test_an_outcome_that_its_protocol_did_not_produce_is_refused():
    run = trained()
    made_up = replace(unlearn(run, SAMPLES, TUNING), state=run.state, attempt="")
    with pytest.raises(UnsupportedRequestError, match="other models from fine-tune"):
        evaluate(made_up, BOTH)


def test_an_empty_request_and_a_protocols_rounds_are_refused():
    with pytest.raises(MissingInputError, match="must forget a training sample"):
        measured(trained(), [])
    with pytest.raises(UnsupportedRequestError, match="before or after the protocol"):
        metric_by_round(unlearn(trained(), SAMPLES, TUNING), REMAINING_INFLUENCE, {1})


@pytest.mark.long
def test_graphs_are_refused():
    data, model = peers_of(partition_graph(load_graph("karate"), 3), "sgc")
    run = simulate("ring", data, model, SimulationConfig.plain(rounds=2))
    with pytest.raises(UnsupportedRequestError, match="model that holds its graph"):
        measured(run, ForgetRequest.whole_peer(1), "retrain")


@pytest.mark.long
@pytest.mark.parametrize("name", BOTH)
def test_texts_are_refused(name):
    sys.path.append(str(Path(__file__).parents[1] / "language"))
    from small_language import text_peers

    run = simulate("path", *text_peers(), SimulationConfig.plain(rounds=1))
    outcome = unlearn(run, ForgetRequest.samples(0, [0, 1]), FineTune(rounds=1))
    with pytest.raises(UnsupportedRequestError, match="model that holds its texts"):
        evaluate(outcome, name)


def test_the_refusal_of_influence_after_a_request_names_the_call_that_works():
    run = unlearn(trained(), SAMPLES, TUNING).as_run()
    with pytest.raises(MissingRecordError, match=r"influence\(outcome\)"):
        influence(run, 2)
