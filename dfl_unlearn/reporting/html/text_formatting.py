"""Formatting helpers shared by all report sections."""

from collections.abc import Iterable, Sequence
from pathlib import Path

from dfl_unlearn import __version__
from dfl_unlearn._core import html as h
from dfl_unlearn._core.html import Html
from dfl_unlearn._core.wording import capitalized
from dfl_unlearn.accounting.guarantee_statement import GuaranteeStatement
from dfl_unlearn.reporting.results.dotted_settings import entry_at
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.results.sweep_cases import manifest_in
from dfl_unlearn.simulation.trained_run import TrainedRun

_MOST_NAMES = 16


def guarantee_badge(claim: GuaranteeStatement) -> Html:
    """Return the badge of a guarantee; heuristic never looks certified."""
    return h.tag("span", str(claim), class_=f"badge {claim.look}")


def abbreviate_names(names: Sequence[str]) -> str:
    """Join names; many are abbreviated to the first, the last and their count."""
    if len(names) <= _MOST_NAMES:
        return ", ".join(names)
    return f"{names[0]} … {names[-1]} ({len(names)})"


def as_sentence(words: str) -> str:
    """Capitalize the text and end it with a full stop."""
    return f"{capitalized(words).removesuffix('.')}."


def run_name(view: ResultsView) -> str:
    """Return the name of a run's folder, or the start of its digest."""
    folder = view.run.folder
    return folder.name if folder is not None else f"run {view.run.digest[:12]}"


def setup_line(run: TrainedRun) -> Html:
    """Return the line that names a run's network, data, model and training."""
    kind = (run.model.recipe or {}).get("use", "model")
    facts = (
        f"{run.topology.n} peers",
        run.topology.name,
        run.data.name,
        f"{kind} with {run.model.num_parameters:,} parameters",
        f"{run.config.rounds:,} round{'s' * (run.config.rounds != 1)}",
        f"private training: {privacy}" if (privacy := run.privacy) else "",
        "the scores and figures of this report are not private" if privacy else "",
    )
    return h.tag("p", " · ".join(filter(None, facts)), class_="soft small")


def stored_setup_line(folders: Iterable[Path]) -> Html:
    """Return ``setup_line`` for run folders, with the alternatives among them."""
    paths = "data.about.peers", "topology.name", "data.about.name", "model.use"
    manifests = filter(None, map(manifest_in, folders))
    rows = (
        [entry_at(x, key) for key in (*paths, "training.rounds")] for x in manifests
    )
    facts = (
        " or ".join(map(str, dict.fromkeys(filter(None, values)))) + noun
        for noun, *values in zip((" peers", "", "", "", " rounds"), *rows, strict=True)
        if any(values)
    )
    return h.tag("p", " · ".join(facts), class_="soft small")


def footer() -> Html:
    """Return the last line of a report."""
    return h.tag("footer", f"Written by dfl_unlearn {__version__}.")
