"""HTML report of a sweep: results, their variation, and how to reproduce them.

It shows the table of results, then figures, the configuration, the cases and the
limitations. Every number is a summary over seeds and is shown with its certificate's
status. A result without a guarantee never looks like a certified one.
"""

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Any

from dfl_unlearn._core import html as h
from dfl_unlearn._core.html import Html
from dfl_unlearn.migrations.positions import study_states_names
from dfl_unlearn.reporting.figure_data.recovery_curves import recovery_of_sweep
from dfl_unlearn.reporting.figure_data.sweep_data import SweepLines
from dfl_unlearn.reporting.figure_data.sweep_privacy_utility import (
    utility_vs_epsilon_panels,
)
from dfl_unlearn.reporting.html.document import chart, document, read_asset
from dfl_unlearn.reporting.html.preferred_protocol import recommendation
from dfl_unlearn.reporting.html.recovery import recovery_section
from dfl_unlearn.reporting.html.result_table import result_table
from dfl_unlearn.reporting.html.runs.certificates import (
    guarantees_of_rows,
    limitations_of,
)
from dfl_unlearn.reporting.html.streams import requests_section, steps_section
from dfl_unlearn.reporting.html.sweeps.cases import cases_section, truncate_message
from dfl_unlearn.reporting.html.sweeps.explorer import explorer_chart
from dfl_unlearn.reporting.html.sweeps.privacy_utility_curves import (
    privacy_utility_chart,
)
from dfl_unlearn.reporting.html.sweeps.summary_text import (
    describe_progress,
    describe_range,
    different_observers_warning,
    epsilon_was_swept,
)
from dfl_unlearn.reporting.html.text_formatting import (
    as_sentence,
    footer,
    stored_setup_line,
)
from dfl_unlearn.reporting.results.benchmark_table import BenchmarkTable, side_by_side
from dfl_unlearn.reporting.results.comparison_rows import Row
from dfl_unlearn.reporting.results.request_words import describe_stored_requests
from dfl_unlearn.reporting.results.sweep_cases import HIDDEN_LIST, Case, without_ids
from dfl_unlearn.reporting.results.sweep_view import SweepView

_LIMITS = (
    "selection bias: choosing a setting by its test accuracy uses the test data, so "
    "the accuracy of the chosen setting is overestimated",
    "standard deviations are over random seeds, not over other datasets; a seed does "
    "not vary data, graphs or modules that were given as Python objects",
    "a heuristic result is not a guarantee, however small its nominal epsilon",
)


def sweep_page(view: SweepView, *, folder: Path | None = None) -> str:
    """Return the HTML report of a sweep, which may be incomplete.

    ``folder`` is where the report will be stored; cases below it are linked.
    """
    sweep = SweepLines(view)
    panels = utility_vs_epsilon_panels(sweep)
    privacy = privacy_utility_chart(sweep, panels * epsilon_was_swept(sweep, panels))
    table = BenchmarkTable.of(view)
    figures = [chart(one) for one in (privacy, explorer_chart(sweep)) if one]
    observers = different_observers_warning(sweep)
    issued = (c for x in view.trials if x.attempt for c in x.attempt.certificates)
    body = h.join(
        _header(sweep, table),
        h.tag("p", observers, class_="soft small") if observers else Html(),
        h.section("Figures", *figures) if figures else Html(),
        steps_section(_named_rows(table)),
        recovery_section(recovery_of_sweep(table)),
        guarantees_of_rows(_named_rows(table)),
        _requests_section(view.cases),
        _configuration_section(view),
        cases_section(sweep, folder),
        limitations_of(issued, *_LIMITS),
        footer(),
        between="\n",
    )
    script = read_asset("sweep.js")
    return document(f"dfl_unlearn: sweep {view.name}", body, scripts=(script,))


def _named_rows(table: BenchmarkTable) -> list[tuple[str, Sequence[Row]]]:
    """Return each setting's rows, with the shortest name that tells it from others."""
    blocks = side_by_side(table.blocks)
    names = [block.words[0] for block in blocks]
    is_enough = all(names) and len(set(names)) == len(names)
    return [(x.words[0] if is_enough else x.title, x.rows) for x in blocks]


def _requests_section(cases: Sequence[Case]) -> Html:
    lists = dict.fromkeys(describe_stored_requests(case.folder) for case in cases)
    if any(case.is_stream for case in cases):
        return requests_section(lists, "ol")
    return requests_section([[*dict.fromkeys(chain(*lists))]], "ul")


def _header(sweep: SweepLines, table: BenchmarkTable) -> Html:
    """Return what was forgotten, the sweep's progress, and the table of results."""
    asked = Counter(sweep.points_by_case.values()).values()
    fewest, seeds = min(asked, default=0), max(asked, default=0)
    several = f"{seeds} seeds" if fewest == seeds else f"{fewest} to {seeds} seeds"
    if seeds == 1:
        several = "a single seed, which says nothing about the variation of the results"
    progress = f"{describe_progress(sweep)} Each point was configured with {several}."
    title = f"Sweep {sweep.view.name}"
    blocks, parts = side_by_side(table.blocks), []
    has_results = any(row.runs for block in blocks for row in block.rows)
    lead = (
        describe_range(_named_rows(table))
        if has_results
        else "No case has results yet."
    )
    if blocks:
        printed = table._text_table(printed=True)
        printed = replace(printed, notes=[*map(truncate_message, printed.notes)])
        if about := printed.heading or blocks[0].title * (len(blocks) == 1):
            title, progress = as_sentence(about)[:-1], f"{title}. {progress}"
        rows = [block.rows for block in blocks]
        parts = [recommendation(rows), result_table(printed, rows)]
    facts = h.tag("p", progress, class_="soft small")
    setup = stored_setup_line(x.folder for x in sweep.view.cases if x.status == "done")
    parts = [setup, facts, h.tag("p", lead, class_="lead"), *parts]
    return h.tag("header", h.tag("h1", title), *parts)


def _configuration_section(view: SweepView) -> Html:
    facts = {
        "Varied": "; ".join(view.names.titles.values()) or "nothing",
        "Seeds": ", ".join(map(str, view.seeds)),
    }
    listed = h.description_list(facts.items())
    return h.section("Configuration", listed, _reproduction_block(view.plan))


def _reproduction_block(plan: Mapping[str, Any]) -> Html:
    """Return the configuration, and a command if that alone repeats the sweep."""
    if "base" not in plan:
        return Html()
    plan = without_ids(plan)
    asked = {
        key: plan[key]
        for key in ("mode", "samples", "seeds")
        if plan.get(key) is not None
    }
    name = plan["name"]
    # JSON keeps the order of the axes, whereas TOML puts lists of tables last.
    tables = {**plan["base"], "name": name, "sweep": {**asked, "axes": plan["axes"]}}
    text = h.text_block(json.dumps(tables, indent=2, ensure_ascii=False))
    # A report hides the ids of records, and no file can hold objects or code.
    needs_program = any(case.get("inputs") for case in plan["cases"])
    # Without a format, a file's integers would be names.
    is_misread = not (study_states_names(plan) or "format" in plan["base"])
    if needs_program or is_misread or HIDDEN_LIST in text:
        return h.collapsible("Full configuration", text)
    command = h.tag("code", f"dfl-unlearn sweep {name}.json --name {name}")
    return h.collapsible(
        "Full configuration, and how to run it again",
        h.tag("p", f"Save this as {name}.json, then: ", command),
        text,
    )
