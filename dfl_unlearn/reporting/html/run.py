"""HTML report of a run, assembled from its sections."""

from collections.abc import Iterable

from dfl_unlearn._core import html as h
from dfl_unlearn.reporting.figure_data.recovery_curves import recovery_of_outcomes
from dfl_unlearn.reporting.html import text_formatting as wording
from dfl_unlearn.reporting.html.document import document, read_asset
from dfl_unlearn.reporting.html.recovery import recovery_section
from dfl_unlearn.reporting.html.runs import (
    certificates,
    headline_and_comparison,
    influence_of_selected_peer,
    pairwise_privacy,
    request_and_metrics,
    settings,
    training,
    unlearning,
)
from dfl_unlearn.reporting.results.run_view import ResultsView


def run_page(
    view: ResultsView, also: Iterable[headline_and_comparison.Example] = ()
) -> str:
    """Return the HTML report of a run; equal runs give equal reports.

    Empty sections are omitted. ``also`` holds further ones.
    """
    examples = list(also)
    opening = h.join(*(one.html for one in examples if one.opens))
    sections = (
        headline_and_comparison.result_header(view, opening),
        unlearning.pictures_section(view),
        unlearning.unlearning_section(view),
        request_and_metrics.graph_verification_section(view),
        certificates.guarantees_section(view),
        influence_of_selected_peer.influence_section(view),
        training.training_section(view),
        recovery_section(recovery_of_outcomes(view)),
        unlearning.dilution_section(view),
        certificates.peer_privacy_section(view),
        pairwise_privacy.pairwise_privacy_section(view),
        certificates.audit_section(view),
        certificates.limitations_section(view),
        request_and_metrics.request_section(view),
        request_and_metrics.before_after_metrics_section(view),
        settings.settings_section(view),
        *(one.html for one in examples if not one.opens),
        wording.footer(),
    )
    return document(
        f"dfl_unlearn: {wording.run_name(view)}",
        h.join(*sections, between="\n"),
        scripts=[read_asset("peer.js"), read_asset("network.js")],
    )
