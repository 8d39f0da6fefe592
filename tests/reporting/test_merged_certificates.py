"""Where certificates are merged, each field is the weakest or names its cases."""

import html
import re
from dataclasses import replace

import pytest
from networks import blobs

import dfl_unlearn as dfl
from dfl_unlearn.accounting.certificate import Assumption
from dfl_unlearn.accounting.guarantee_statement import GuaranteeStatement
from dfl_unlearn.experiment.request_streams import StreamPlan
from dfl_unlearn.reporting.figure_data.requests import stream_curves
from dfl_unlearn.reporting.html.streams import _trace
from dfl_unlearn.reporting.results.comparison_rows import COLUMNS
from dfl_unlearn.reporting.results.merged_trials import merge_trials
from dfl_unlearn.reporting.results.table_notes import select_notes

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("temporary_names"),
    pytest.mark.filterwarnings("ignore"),
]

DATA = blobs([14, 9, 21, 12, 16])
STREAM = [dfl.ForgetRequest.samples(peer, [1]) for peer in (1, 3)]
UNPROVEN = Assumption(name="luck", value=1.0, source="assumed", note="it is trusted")


def guarantees(result, folder):
    """Return the texts in the section on guarantees of a result's report."""
    page = result.write_report(folder / "report.html").read_text()
    section = page.partition(">Guarantees</h2>")[2].partition("</section>")[0]
    return [html.unescape(text) for text in re.findall(r">([^<]+)<", section)]


def ending(texts, part):
    """Return the cases that the texts with this part name."""
    return [text.partition(" [")[2].removesuffix("]") for text in texts if part in text]


def with_steps(result, change):
    """Return a stream's result with other steps for its only protocol."""
    (stream,) = result.results.protocols
    protocols = (stream._replace(steps=tuple(change(*stream.steps))),)
    return replace(result, results=replace(result.results, protocols=protocols))


def with_certificate(step, **fields):
    """Return a step whose request has another certificate, which is the weakest."""
    certificate = replace(step.certificate, **fields)
    return replace(step, certificate=certificate, guarantee=certificate.statement)


def conditional(step):
    return with_certificate(
        step,
        status="certified_conditional",
        assumptions=(*step.certificate.assumptions, UNPROVEN),
        reasons=("luck: assumed",),
    )


@pytest.fixture(scope="module")
def uneven():
    """A stream whose first request has the larger ε, and the second the larger δ."""
    protocols = (
        dfl.NewtonFisher(epsilon=2.0, delta=1e-7),
        dfl.NewtonFisher(epsilon=1.0, delta=1e-6, residual_cap=0.002),
    )
    run, serve = dfl.simulate("ring", DATA, "logistic", rounds=6), StreamPlan.serve
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            StreamPlan,
            "serve",
            lambda plan, k, run, _: serve(plan, k, run, protocols[k]),
        )
        return dfl.compare(run, STREAM, "newton-fisher", reference=False)


def test_a_sweep_gives_each_topology_its_own_exposure(tmp_path):
    sweep = dfl.benchmark(
        ["ring", "complete"],
        DATA,
        "logistic",
        request=STREAM[1],
        protocols=["newton-fisher"],
        rounds=6,
        seeds=[0, 1],
        folder=tmp_path / "sweep",
    )
    texts = guarantees(sweep, tmp_path)
    assert ending(texts, "to each of peers 2, 4") == ["ring"]
    assert ending(texts, "to each of peers 0, 1, 2, 4") == ["complete"]
    assert ending(texts, "standard deviation") == [""]
    assert "per request" not in " ".join([*texts, str(sweep)])


def test_a_stream_shows_the_exposure_noise_and_constants_of_each_request(
    uneven, tmp_path
):
    texts = guarantees(uneven, tmp_path)
    assert ending(texts, "peer 1 sent 6 to each of peers 0, 2") == ["request 1"]
    assert ending(texts, "peer 3 sent 6 to each of peers 2, 4") == ["request 2"]
    assert ending(texts, "for a sensitivity of") == ["request 1", "request 2"]
    assert {"0.001 [request 1]", "0.002 [request 2]"} <= set(texts)


def test_a_stream_has_the_largest_epsilon_delta_and_noise_of_its_requests(
    uneven, tmp_path
):
    steps = uneven.to_frame(steps=True)
    assert steps["epsilon"].tolist() == pytest.approx([2, 2])
    assert steps["delta"].tolist() == [1e-7, 1e-6]
    last = uneven["newton-fisher"].certificate.noise_std
    assert steps["noise-std"][0] < steps["noise-std"][1] == last
    words = "ε = 2, δ = 1e-06 per request"
    assert words in guarantees(uneven, tmp_path)
    assert words in uneven.to_markdown()
    assert "per request" in uneven.to_latex()
    assert "certified, ε = 2 per request" in str(uneven)
    assert "The certified ε holds at δ = 1e-06." in uneven.notes


def test_the_epsilon_of_a_group_is_said_to_cover_the_whole_stream():
    trainer = dfl.DpGossip(noise_multiplier=2.0, rate=0.25)
    config = dfl.SimulationConfig.plain(rounds=4, trainer=trainer)
    run = dfl.simulate("ring", DATA, "logistic", config)
    result = dfl.compare(run, STREAM, "dp-gossip", reference=False)
    assert re.search(r"ε = [\d.]+ for the whole stream", str(result))


def test_scope_reference_and_parameters_name_their_requests(uneven, tmp_path):
    fields = {"scope": "release", "reference": "another run", "covers": ("head",)}
    result = with_steps(uneven, lambda a, b: (a, with_certificate(b, **fields)))
    texts = guarantees(result, tmp_path)
    assert ending(texts, "(joint)") == ["request 1"]
    assert ending(texts, "(release)") == ["request 2"]
    assert {"another run [request 2]", "head [request 2]"} <= set(texts)
    assert result.to_frame().loc["newton-fisher", "scope"] == "joint, release"


def test_a_condition_of_one_request_names_that_request(uneven, tmp_path):
    result = with_steps(uneven, lambda a, b: (a, conditional(b)))
    assert "luck: assumed [request 2]" in guarantees(result, tmp_path)
    (note,) = (note for note in result.notes if note.kind.startswith("condition"))
    assert "request 2; 1 of 2 requests" in note


def test_the_epsilon_of_a_stream_whose_guarantee_has_ended_is_nominal(uneven, tmp_path):
    ended = GuaranteeStatement(status="heuristic", has_ended=True)
    result = with_steps(uneven, lambda a, b: (a, replace(b, guarantee=ended)))
    texts = guarantees(result, tmp_path)
    assert "Privacy" not in texts
    assert ending(texts, "ε = 2") == ending(texts, "per request; not a guarantee") != []


def test_a_stream_that_stored_one_certificate_says_whose_it_is(uneven, tmp_path):
    result = with_steps(uneven, lambda a, b: (a, replace(b, certificate=a.certificate)))
    texts = guarantees(result, tmp_path)
    assert ending(texts, "peer 1 sent 6") == ["request 1"]
    assert texts[texts.index("No stored certificate") + 1] == "request 2"


def test_a_curve_has_the_guarantee_of_a_seed_that_stopped_early(uneven):
    (stopped,) = with_steps(uneven, lambda a, _: [conditional(a)]).stream_trials
    (curve,) = stream_curves([*uneven.stream_trials, replace(stopped, seed=1)])
    assert "conditional" in _trace(curve, COLUMNS["test-accuracy"], {})["name"]


def test_the_note_on_delta_names_the_settings_that_differ_in_it(uneven):
    first = with_steps(uneven, lambda a, _: [a])
    rows = {"a": first.stream_trials, "b": uneven.stream_trials}
    notes = select_notes({name: merge_trials(own) for name, own in rows.items()})
    (note,) = (note for note in notes if note.kind == "certificate-delta")
    assert "1e-07 for newton-fisher (a); δ = 1e-06 for newton-fisher (b)" in note


def test_different_scopes_are_not_worded_as_one_guarantee_for_both():
    both = [GuaranteeStatement.of_status("certified", x) for x in ("release", "view")]
    words = str(GuaranteeStatement.weakest(both))
    assert words == "certified for one peer's messages or one peer's model"
