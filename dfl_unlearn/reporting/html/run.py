"""HTML report of a run, assembled from its sections."""

from collections.abc import Iterable
from importlib.resources import files

from dfl_unlearn._core import html as h
from dfl_unlearn.reporting.html import wording
from dfl_unlearn.reporting.html.document import document
from dfl_unlearn.reporting.html.runs import (
    certificates,
    comparison,
    dilution,
    gap_and_cost,
    influence_of_selected_peer,
    outcome,
    settings,
    training,
)
from dfl_unlearn.reporting.results.view import ResultsView


def run_page(view: ResultsView, also: Iterable[comparison.Example] = ()) -> str:
    """Return the HTML report of a run; equal runs give equal reports.

    Empty sections are omitted. Each additional run in ``also`` gets a short section; a
    ``LeadExample`` among them opens the report.
    """
    also = list(also)
    lead = next((one for one in also if isinstance(one, comparison.LeadExample)), None)
    sections = (
        comparison.result_header(view)
        if lead is None
        else comparison.leading_example_header(lead, view),
        influence_of_selected_peer.influence_section(view),
        training.training_section(view),
        gap_and_cost.methods_section(view),
        dilution.dilution_section(view),
        certificates.guarantees_section(view),
        certificates.audit_section(view),
        certificates.limitations_section(view),
        outcome.request_section(view),
        outcome.measurements_section(view),
        settings.settings_section(view),
        *(comparison.example_section(*other) for other in also if other is not lead),
        settings.footer(),
    )
    return document(
        f"dfl_unlearn: {wording.run_name(view)}",
        h.join(*sections, between="\n"),
        scripts=[
            files("dfl_unlearn.reporting.html").joinpath(name).read_text("utf-8")
            for name in ("peer.js", "network.js")
        ],
    )
