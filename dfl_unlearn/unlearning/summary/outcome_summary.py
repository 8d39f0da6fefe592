"""The lines of ``print(outcome)``."""

from dfl_unlearn._core import validate
from dfl_unlearn._core.key_value_format import format_settings_line
from dfl_unlearn._core.peer_names import format_peer
from dfl_unlearn._core.wording import first_few
from dfl_unlearn.accounting.guarantee_statement import VACUOUS_ABOVE
from dfl_unlearn.data.request_description import (
    describe_arrival,
    describe_records,
    describe_request,
    describe_size,
)
from dfl_unlearn.engine.sample_privacy import format_epsilon
from dfl_unlearn.simulation.run_summary import (
    is_scored_on_training_texts,
    printed_score_name,
)
from dfl_unlearn.unlearning.contracts import Outcome, format_guarantee
from dfl_unlearn.unlearning.cost import LOWER_BOUND_REASON
from dfl_unlearn.unlearning.summary.forgetting_scores import ForgettingScores
from dfl_unlearn.unlearning.summary.printed_names import (
    format_protocol,
    with_method_names,
)
from dfl_unlearn.unlearning.summary.summary_scores import (
    format_test_scores,
    retained_texts_line,
)


def summarize_outcome(outcome: Outcome) -> dict[str, str]:
    """Return an outcome's summary as one line of text per key.

    Returns:
        ``forgotten``, ``protocol``, ``certificate`` and ``cost``, and if applicable
        ``records`` and ``held out``, which name ids, ``privacy``, ``status``, a score
        of forgetting, the test metric, ``preparation`` and ``notes``.
    """
    run, request, certificate = outcome.run, outcome.request, outcome.certificate
    facts = forgotten_lines(outcome)
    if not (request.is_nothing or request.about_graph or request.kind == "samples"):
        size = describe_size(request, run.topology.labels, run.data)
        facts["forgotten"] += f" ({size})"
    facts["forgotten"] += describe_arrival(request.round)
    facts["forgotten"] += f", request {request.request_id or '-'}"
    protocol = format_protocol(outcome.protocol, is_exact=outcome.guarantee.is_exact)
    facts["protocol"] = "none is needed" if request.is_nothing else protocol
    facts["certificate"] = format_guarantee(outcome)
    if outcome.refutation:
        facts["certificate"] += f". {outcome.refutation}"
    elif outcome.guarantee.is_vacuous:
        facts["certificate"] += f"; an ε above {VACUOUS_ABOVE} bounds nothing"
    elif certificate is not None and certificate.status == "certified_conditional":
        # The words of an exact result end with "conditional".
        link = " on" if outcome.guarantee.is_exact else "; conditional on"
        facts["certificate"] += f"{link}: {', '.join(certificate.condition_names)}"
    if outcome.chosen:
        facts["protocol"] += f" (chosen: {format_settings_line(outcome.chosen)})"
    if (before := run.privacy) is not None:
        prior = f"ε was {format_epsilon(before.epsilon)}"
        facts["privacy"] = f"each retained sample: {outcome.privacy}; {prior}"
    if outcome.status != "complete":
        facts["status"] = outcome.status.replace("_", " ")
        if outcome.pending:
            waiting = [format_peer(run.topology.labels, i) for i in outcome.pending]
            facts["status"] += f": uncorrected peers are {first_few(waiting)}"
    forgetting = ForgettingScores(outcome)
    facts |= forgetting.line() | retained_texts_line(outcome, forgetting.sample)
    if score := format_test_scores(outcome, forgetting.sample):
        facts[printed_score_name(run)] = score
    for name, cost in (("cost", outcome.cost), ("preparation", outcome.preparation)):
        if cost is not None:
            facts[name] = (
                f"{cost.gradient_evaluations:,} gradients, {cost.messages:,} messages, "
                f"{cost.payload_bytes:,} bytes, "
                f"{cost.simulated_seconds:.2f} s of simulated time"
            )
    remarks = [
        str(text) for key, text in outcome.info.items() if key.startswith("note")
    ]
    if outcome.time_is_lower_bound:
        remarks.append(
            f"The simulated time of {outcome.cost.simulated_seconds:.1f} s is a lower "
            f"bound: {LOWER_BOUND_REASON}."
        )
    warning = forgetting.note(with_method_names(outcome.label))
    if notes := " ".join([warning, *remarks, "; ".join(outcome.notes)]).strip():
        facts["notes"] = notes
    return {key: validate.strip_control_chars(text) for key, text in facts.items()}


def forgotten_lines(outcome: Outcome) -> dict[str, str]:
    """Return what an outcome has forgotten, with the ids or source rows, by heading."""
    run, request = outcome.run, outcome.request
    held_out = not is_scored_on_training_texts(run)
    what = describe_request(request.undated, run.topology.labels, run.data)
    return {"forgotten": what, **describe_records(request, run.data, held_out=held_out)}
