import dataclasses
import itertools
import json
import math

import pytest

from dfl_unlearn.accounting.certificate import (
    Assumption,
    Certificate,
    certify,
    downgrade_to_pending,
    status_from_assumptions,
    with_folder_exposure,
)
from dfl_unlearn.accounting.certificate_evidence import Evidence
from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.accounting.mechanisms import GaussianMechanism
from dfl_unlearn.accounting.rdp import rdp_curve_of
from dfl_unlearn.errors import (
    DflUnlearnError,
    InvalidArgumentError,
    NumericalError,
    StoreCorruptError,
)
from dfl_unlearn.migrations.opened.certificates import evidence_in_certificate

SOURCES = ("proven", "clipped", "set", "measured", "estimated", "assumed")
STATES = ("held", "violated", "unknown")
PROVEN = Assumption(
    name="strong convexity", value=0.01, source="proven", note="l2 of the model"
)


def certificate(assumptions=(PROVEN,), **changes):
    given = {
        "method": "newton-fisher",
        "request_id": "r7",
        "group_size": 12,
        "scope": "joint",
        "epsilon": 1.0,
        "delta": 1e-5,
        "sensitivity": 0.05,
        "bound": "capped",
        "noise_std": gaussian_noise_std(1.0, 1e-5, 0.05),
        "accountant": "exact_gaussian",
        "assumptions": assumptions,
        "observers": tuple(f"peer:{i}" for i in range(8)),
        "exposure": ("peer:4 received 200 messages of peer:2 before the request",),
        **changes,
    }
    return certify(**given)


def exact(**changes):
    nothing = {"epsilon": 0.0, "delta": 0.0, "sensitivity": 0.0, "noise_std": 0.0}
    words = {"bound": "none", "accountant": "none", "exact": True}
    return certificate(**{"method": "retrain", **nothing, **words, **changes})


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("is_exact", [False, True])
def test_status_follows_from_source_and_state(source, state, is_exact):
    one = Assumption(name="M", value=1.0, source=source, state=state)
    if state == "violated" or source == "estimated":
        expected = "heuristic"
    elif state == "unknown" or source == "assumed":
        expected = "certified_conditional"
    else:
        expected = "exact" if is_exact else "certified"
    assert status_from_assumptions([PROVEN, one], exact=is_exact) == expected
    assert status_from_assumptions([one, PROVEN], exact=is_exact) == expected


def test_adaptive_requests_lower_any_status():
    for adaptive, is_exact in itertools.product([False, True], repeat=2):
        status = status_from_assumptions([PROVEN], adaptive=adaptive, exact=is_exact)
        if adaptive:
            assert status == "certified_conditional"
        else:
            assert status == ("exact" if is_exact else "certified")
    bad = Assumption(name="M", value=1.0, source="estimated")
    assert status_from_assumptions([bad], adaptive=True, exact=True) == "heuristic"


def test_a_certified_claim_has_its_numbers_and_no_reasons():
    given = certificate()
    assert given.status == "certified"
    assert (given.epsilon, given.delta) == (1.0, 1e-5)
    assert (given.nominal_epsilon, given.nominal_delta) == (None, None)
    assert given.reasons == ()
    text = given.to_text()
    first, second, third = text.splitlines()[:3]
    assert first == (
        "CERTIFIED — newton-fisher (forget request r7). The guarantee holds against "
        "observers who see only the peers' final models."
    )
    assert second == (
        "  guarantee: with (ε, δ) = (1, 1e-05), the result is indistinguishable from "
        "a run that never "
        "had the forget set"
    )
    assert third.startswith("  not covered: peers or other observers who kept a model")
    assert given.summary == (first, second, third)
    assert "accountant: exact_gaussian" in text
    assert "strong convexity = 0.01   proven, held (l2 of the model)" in text
    assert "noise: simulated from a stated seed, not for deployment" in text
    assert "peer:0, peer:1, … peer:7 (8)" in text


def test_a_heuristic_result_has_only_nominal_numbers_and_says_so():
    fisher = Assumption(name="Fisher error", value=0.3, source="estimated")
    given = certificate((PROVEN, fisher))
    assert given.status == "heuristic"
    assert (given.epsilon, given.delta) == (None, None)
    assert (given.nominal_epsilon, given.nominal_delta) == (1.0, 1e-5)
    assert given.to_text().startswith(
        "HEURISTIC — not a certified (ε,δ) guarantee: Fisher error: estimated\n"
    )
    assert (
        "no guarantee: nominal (ε, δ) = (1, 1e-05) would hold only if"
        in given.to_text()
    )


def test_conditional_and_pending_results_say_why():
    assumed = Assumption(name="M", value=1.0, source="assumed")
    unknown = Assumption(name="L", value=1.0, source="proven", state="unknown")
    given = certificate((assumed, unknown), adaptive=True)
    assert given.status == "certified_conditional"
    assert given.epsilon == 1.0
    assert given.reasons == (
        "M: assumed",
        "L: unknown",
        "request may depend on released models: the guarantee covers requests fixed "
        "in advance only",
    )
    assert "status limited by:\n    - M: assumed" in given.to_text()
    pending = downgrade_to_pending(certificate(), (3, 5), "two peers wait")
    assert (pending.status, pending.epsilon) == ("pending", None)
    assert pending.nominal_epsilon == 1.0
    assert "not corrected yet: peer:3, peer:5" in pending.to_text()


def test_exact_means_zero_and_no_noise():
    given = exact()
    assert given.status == "exact"
    assert (given.epsilon, given.delta) == (0, 0)
    assert "ε = δ = 0, since the result comes from" in given.to_text()
    other = exact(method="one-shot-newton")
    assert "with ε = δ = 0, the result is indistinguishable from" in str(other)
    assert "noise: none" in given.to_text()
    with pytest.raises(InvalidArgumentError, match="epsilon: must be 0"):
        exact(epsilon=1.0, delta=1e-5)


@pytest.mark.parametrize("make", [certificate, exact])
def test_every_certificate_ends_with_what_it_does_not_cover(make):
    limits = make().to_text().partition("  does not cover:\n")[2]
    assert all(line.startswith("    - ") for line in limits.splitlines())
    for words in (
        "before/after comparison",
        "messages sent before the request",
        "adaptive requests",
        "real arithmetic",
    ):
        assert words in limits


def test_epsilon_above_ten_is_called_weak():
    loud = {"epsilon": 10.5, "noise_std": 1.0}
    assert "weak: ε > 10" in certificate(**loud).notes
    assert "weak: ε > 10" in str(certificate(**loud))
    assert certificate(epsilon=10.0, noise_std=1.0).notes == ()


def test_printed_bounds_err_upwards():
    text = certificate(
        epsilon=1.00000001, sensitivity=0.0123456789, noise_std=0.98765432
    ).to_text()
    assert "(1.00001, 1e-05)" in text
    assert "Δ = 0.0123457" in text
    assert "noise std: 0.987654" in text


def test_noise_that_does_not_carry_the_claim_is_refused():
    std = gaussian_noise_std(1.0, 1e-5, 0.05)
    with pytest.raises(InvalidArgumentError, match="noise_std: must be large enough"):
        certificate(noise_std=std * 0.999)
    classic = gaussian_noise_std(10.0, 1e-5, 0.05, "classic", reproduce=True)
    with pytest.raises(InvalidArgumentError, match=r"whose delta is 2\.27e-05"):
        certificate(epsilon=10.0, noise_std=classic)
    with pytest.raises(InvalidArgumentError, match="must be large enough"):
        certificate(noise_std=0.0)


def test_nobody_can_write_a_better_status_by_hand():
    estimated = Assumption(name="M", value=1.0, source="estimated")
    heuristic = certificate((estimated,))
    raised = {"epsilon": 1.0, "delta": 1e-5}
    lowered = {"nominal_epsilon": None, "nominal_delta": None}
    with pytest.raises(InvalidArgumentError, match="at most 'heuristic'"):
        dataclasses.replace(
            heuristic, status="certified", reasons=(), **raised, **lowered
        )
    with pytest.raises(InvalidArgumentError, match="epsilon: must be None"):
        dataclasses.replace(heuristic, **raised)
    with pytest.raises(InvalidArgumentError, match="reasons: must explain any status"):
        dataclasses.replace(heuristic, reasons=())
    with pytest.raises(InvalidArgumentError, match="nominal_epsilon: must be None"):
        dataclasses.replace(certificate(), epsilon=None)
    with pytest.raises(InvalidArgumentError, match="pending_peers"):
        dataclasses.replace(certificate(), pending_peers=(1,))


@pytest.mark.parametrize(
    ("changes", "error", "words"),
    [
        ({"scope": "network"}, InvalidArgumentError, "scope: .* got 'network'"),
        ({"bound": "guess"}, InvalidArgumentError, "bound: .* got 'guess'"),
        ({"accountant": "gdp"}, InvalidArgumentError, "accountant: .* got 'gdp'"),
        ({"sensitivity": math.nan}, NumericalError, "must be finite, got nan"),
        ({"noise_std": math.inf}, NumericalError, "must be finite, got inf"),
        ({"epsilon": math.inf}, NumericalError, "epsilon: must be finite"),
        ({"group_size": 0}, InvalidArgumentError, "group_size: .* got 0"),
        ({"observers": ("bob",)}, InvalidArgumentError, "observer: .* got 'bob'"),
        ({"request_id": "r 7"}, InvalidArgumentError, "request_id: .* got 'r 7'"),
        (
            {"assumptions": (Assumption(name="M", value=math.inf, source="set"),)},
            InvalidArgumentError,
            "M must be a finite",
        ),
        (
            {"assumptions": (Assumption(name="M", value=1.0, source="felt"),)},
            InvalidArgumentError,
            "source: .* got 'felt'",
        ),
    ],
)
def test_impossible_fields_are_refused(changes, error, words):
    with pytest.raises(error, match=words):
        certificate(**changes)


def test_rdp_certificates_keep_their_curve():
    noise = GaussianMechanism(noise_std=0.4, sensitivity=0.05)
    curve = rdp_curve_of(noise, (2.0, 3.0))
    epsilon = curve.to_epsilon(1e-5).epsilon
    given = certificate(
        epsilon=epsilon, noise_std=0.4, accountant="rdp", curve=curve, notes=("one",)
    )
    assert given.rdp_orders == (2.0, 3.0)
    assert given.rdp == tuple(curve.values)
    assert given.order_at_edge
    assert "order grid exhausted: bound may be loose" in given.to_text()
    assert Certificate.from_json(given.to_json()) == given


@pytest.mark.parametrize(
    "given",
    [
        certificate(),
        exact(),
        downgrade_to_pending(certificate(group_size=None), (1, 2), "two peers wait"),
        certificate((Assumption(name="c", value="convex", source="assumed"),)),
    ],
)
def test_json_gives_back_an_equal_certificate(given):
    record = json.loads(given.to_json())
    names = [field.name for field in dataclasses.fields(Certificate)]
    names.remove("peer_names")  # these peers have none
    assert list(record) == ["format", *names, "folder_exposure"]
    assert record["format"] == 3
    assert Certificate.from_json(given.to_json()) == given


def test_what_was_measured_is_no_part_of_a_certificate():
    near = Assumption(
        name="distance to the minimizer",
        value=3.21e-4,
        source="measured",
        note="at most the cap",
    )
    given = certificate((PROVEN, near))
    assert given.assumptions[1] == dataclasses.replace(near, value="held", source="set")
    missed = dataclasses.replace(near, state="violated")
    assert certificate((PROVEN, missed)).assumptions[1].value == "missed"
    evidence = Evidence.of("newton-fisher", "r7", (PROVEN, near), ("tau was 0.125",))
    assert evidence.measured == (near,)
    assert str(evidence).splitlines()[0].startswith("EVIDENCE — must not leave the own")
    assert Evidence.from_json(evidence.to_json()) == evidence
    for number in ("0.000321", "0.125"):
        assert number in str(evidence)
        assert number not in given.to_text() + given.to_json()


def test_a_certificate_of_format_1_is_read_without_its_measured_numbers():
    given = certificate(notes=("compares with the exact minimizer",))
    record = json.loads(given.to_json()) | {"format": 1}
    del record["reference"]
    told = "bound before the correction, on which nothing rests: gmax = 0.94"
    record["notes"].append(told)
    record["assumptions"].append(
        {
            "name": "distance to the exact fixed point",
            "value": 3.21e-4,
            "source": "measured",
            "state": "held",
            "note": "at most the cap (descent to delete gives 0.01 in real arithmetic)",
        }
    )
    text = json.dumps(record)
    read = Certificate.from_json(text)
    assert (read.notes, read.reference) == (given.notes, "the exact minimizer")
    assert (read.assumptions[-1].value, read.assumptions[-1].note) == (
        "held",
        "at most the cap",
    )
    evidence = evidence_in_certificate(text)
    assert (evidence.measured[0].value, evidence.notes) == (3.21e-4, (told,))
    assert evidence_in_certificate(given.to_json()) is None


@pytest.mark.parametrize(
    "change",
    [
        lambda r: r.pop("scope"),
        lambda r: r.update(extra=1),
        lambda r: r.update(format=4),
        lambda r: r.pop("reference"),
        lambda r: r.update(reference=""),
        lambda r: r.pop("format"),
        lambda r: r.update(status="approved"),
        lambda r: r.update(noise_std=0.01),
        lambda r: r.update(epsilon="1"),
        lambda r: r.update(assumptions=[{"name": "M"}]),
        lambda r: r["assumptions"][0].update(source="estimated"),
        lambda r: r.update(observers=[1]),
        lambda r: r.update(observers=[["peer:1"]]),
        lambda r: r.update(epsilon=math.nan),
    ],
)
def test_changed_files_are_refused(change):
    record = json.loads(certificate().to_json())
    change(record)
    with pytest.raises(StoreCorruptError, match=r"certificate\.json: must be"):
        Certificate.from_json(json.dumps(record))


@pytest.mark.parametrize("text", ["", "[]", "null", "{", "1", '{"format": 1}'])
def test_other_texts_are_refused(text):
    with pytest.raises(DflUnlearnError, match=r"certificate\.json"):
        Certificate.from_json(text)


def test_html_is_escaped_and_names_the_status():
    given = certificate(exposure=("<script>alert(1)</script>\x1b[31m",))
    page = given._repr_html_()
    assert 'class="dfl-certificate dfl-certified"' in page
    assert "&lt;script&gt;" in page
    assert "<script>" not in page
    assert "\x1b" not in page


def test_lines_on_the_run_folder_are_found_by_kind_and_in_format_2_by_wording():
    alike = "pre-request state kept: by a user's protocol"
    given = with_folder_exposure(certificate(exposure=(alike,)), "any words")
    record = json.loads(given.to_json())
    assert record["exposure"] == [alike, "any words"]
    reloaded = Certificate.from_json(given.to_json())
    assert with_folder_exposure(reloaded, "others").exposure == (alike, "others")
    del record["folder_exposure"], record["adaptive"]
    older = Certificate.from_json(json.dumps(record | {"format": 2}))
    assert with_folder_exposure(older).exposure == ("any words",)


def test_adaptivity_outlasts_a_rewording_and_is_found_in_format_2():
    given = certificate(adaptive=True)
    reworded = dataclasses.replace(given, reasons=("other words",))
    assert Certificate.from_json(reworded.to_json()).adaptive
    assert not certificate().adaptive
    record = json.loads(given.to_json()) | {"format": 2}
    del record["folder_exposure"], record["adaptive"]
    assert Certificate.from_json(json.dumps(record)) == given
