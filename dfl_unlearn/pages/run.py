"""HTML report of a run, assembled from its sections."""

from collections.abc import Iterable
from importlib.resources import files

from dfl_unlearn._base import html as h
from dfl_unlearn.pages import wording
from dfl_unlearn.pages.document import document
from dfl_unlearn.pages.runs import (
    certificates,
    comparison,
    dilution,
    methods,
    outcome,
    peers,
    settings,
    training,
)
from dfl_unlearn.results.view import ResultsView


def run_page(view: ResultsView, also: Iterable[comparison.Example] = ()) -> str:
    """Return the HTML report of a run; equal runs give equal reports.

    Empty sections are omitted. Each additional run in ``also`` gets a short section; a
    ``Lead`` among them opens the report.
    """
    also = list(also)
    lead = next((one for one in also if isinstance(one, comparison.Lead)), None)
    sections = (
        comparison.result(view) if lead is None else comparison.opening(lead, view),
        peers.influence_section(view),
        training.training(view),
        methods.methods(view),
        dilution.dilution(view),
        certificates.guarantees(view),
        certificates.audits(view),
        certificates.limits(view),
        outcome.question(view),
        outcome.measured(view),
        settings.settings(view),
        *(comparison.example(*other) for other in also if other is not lead),
        settings.footer(),
    )
    return document(
        f"dfl_unlearn: {wording.run_name(view)}",
        h.join(*sections, between="\n"),
        scripts=[
            files("dfl_unlearn.pages").joinpath(name).read_text("utf-8")
            for name in ("peer.js", "network.js")
        ],
    )
