"""Short text summary of an outcome: forget set, certificate, test metric and cost."""

from typing import TYPE_CHECKING

import numpy as np

from dfl_unlearn._base import naming, validate
from dfl_unlearn._base.settings import changed_settings, settings_line
from dfl_unlearn._base.stats import round_up
from dfl_unlearn.accounting.certificate import Certificate
from dfl_unlearn.data.requests.text import request_words
from dfl_unlearn.data.sample import part_measured
from dfl_unlearn.engine.folder.personal import used_params
from dfl_unlearn.engine.rounds.history import peer_scores
from dfl_unlearn.engine.run_text import how_scored

if TYPE_CHECKING:
    from dfl_unlearn.unlearning.contracts import Outcome, UnlearningProtocol

_QUICK = 2e9
"""Limit on peers * test samples * parameters for evaluating a summary."""


def shown_settings(protocol: "UnlearningProtocol") -> str:
    """Format a protocol's epsilon and non-default hyperparameters as ``key=value``."""
    return settings_line(changed_settings(protocol, always=("epsilon",)))


def claim_words(certificate: Certificate | None) -> str:
    """Format a certificate's status and privacy parameters."""
    if certificate is None:
        return "no certificate"
    words = certificate.status.replace("_", ", ")
    if certificate.epsilon is None or certificate.status == "exact":
        return words
    return (
        f"{words}: ε = {round_up(certificate.epsilon):g}, "
        f"δ = {round_up(certificate.delta or 0.0):g} ({certificate.scope})"
    )


def outcome_facts(outcome: "Outcome") -> dict[str, str]:
    """Return an outcome's summary as one line of text per key.

    Args:
        outcome: The outcome; its models are evaluated on the test set if that is cheap.

    Returns:
        ``forgotten``, ``protocol``, ``certificate`` and ``cost``, and if applicable
        ``status``, the test metric, ``preparation`` and ``notes``.
    """
    run, request = outcome.run, outcome.request
    settings = shown_settings(outcome.protocol)
    facts = {
        "forgotten": f"{request_words(request, run.topology.labels)}{_size(outcome)}, "
        f"request {request.request_id or '-'}",
        "protocol": f"{outcome.label} {settings}".rstrip(),
        "certificate": claim_words(outcome.certificate),
    }
    if outcome.status != "complete":
        facts["status"] = outcome.status.replace("_", " ")
        if outcome.pending:
            waiting = [naming.called(run.topology.labels, i) for i in outcome.pending]
            facts["status"] += f": uncorrected peers are {', '.join(waiting[:5])}"
            more = len(waiting) - 5
            facts["status"] += f" and {more} more" if more > 0 else ""
    if score := _score(outcome):
        facts[run.rising_score] = score
    for name, cost in (("cost", outcome.cost), ("preparation", outcome.preparation)):
        if cost is not None:
            facts[name] = (
                f"{cost.gradient_evaluations:,} gradients, {cost.messages:,} messages, "
                f"{cost.payload_bytes:,} bytes, {cost.wall_seconds:.2f} s"
            )
    said = [str(text) for key, text in outcome.info.items() if key.startswith("note")]
    if said or outcome.notes:
        facts["notes"] = " ".join([*said, "; ".join(outcome.notes)]).strip()
    return {key: validate.clean(text) for key, text in facts.items()}


def _size(outcome: "Outcome") -> str:
    """Format the forget set's size, unless the request's description states it."""
    request = outcome.request
    if request.is_nothing or request.about_graph or request.kind == "samples":
        return ""
    return f" ({request.size(outcome.run.data):,} samples)"


def _score(outcome: "Outcome") -> str:
    """Format the mean test metric after, before and for the retrained reference."""
    run, members = outcome.run, outcome.topology.members
    work = float(outcome.state.params.numel()) * len(run.data.test)
    told = []
    if 0 < work <= _QUICK:
        params = used_params(outcome.state.params, outcome.personal)
        told.append(f"{peer_scores(run.model, params, run.data)[members].mean():.4f}")
        if how := part_measured(len(run.data.test), run.data.n):
            told[0] += f" ({how})"
    for name, other in (("before", run), ("retrained", outcome.reference)):
        known = None if other is None else other.history
        if other is not None and known is not None and len(known.rounds):
            last = known.accuracy[-1, members].mean()
            part = f" ({how})" if (how := how_scored(other)) else ""
            told += [f"{name} {last:.4f}{part}"] if np.isfinite(last) else []
    return ", ".join(told)
