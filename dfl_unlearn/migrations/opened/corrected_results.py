"""The wrong results of earlier releases that a stored case can be tested for.

Those that depend on a user's files or code are listed only where the case shows that it
may be affected, and those of stored runs that a study never makes are left out.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from dfl_unlearn import __version__
from dfl_unlearn._core.notes import Note
from dfl_unlearn._core.peer_names import has_names
from dfl_unlearn.evaluation.refutation import (
    PARAMETER_DISTANCE,
    TWIN_METRICS,
    claims_exactness,
)
from dfl_unlearn.migrations.release import Version, parse_version, written_by
from dfl_unlearn.reporting.results.trial import Trial
from dfl_unlearn.simulation.folder.manifest_entries import (
    NO_CLASS_SCORES,
    PROMPT,
    STATISTICS,
)
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.topology.generators import topologies
from dfl_unlearn.tracing.spread_scores import INFLUENCE_METRICS
from dfl_unlearn.unlearning.certificates.rounding_margin import ROUNDING

CORRECTED = "corrected"
"""The start of the kinds of these notes."""
_ADVICE = "Run the sweep again in a new folder."
_IN_EVALUATION_MODE = (
    "fast-retrain",
    "rr-du",
    "fed-osd",
    "fed-quit",
    "projected-ascent",
    "at-peer",
)
_CUT_SHORT = (
    "fed-osd",
    "fed-recovery",
    "random-label",
    "scrub",
    "sisa",
    "ssd",
    "unsir",
)
_WITHOUT_DECAY = ("fast-retrain", "newton-fisher", "rr-du")
_OUTAGES = {"markov-churn", "scheduled-churn", "network-split"}
# Stopping at a gradient norm of t * l2 adds at most t² * l2 / 2 to the objective. With
# the tolerance t = 0.001 and l2 <= 1, that matters only for errors below t².
_TINY_MSE = 1e-6


@dataclass(frozen=True)
class StoredResult:
    """A finished trial, with its case's manifest and its ``outcome.json``."""

    trial: Trial
    manifest: Mapping[str, Any]
    record: Mapping[str, Any]

    @property
    def training(self) -> Mapping[str, Any]:
        """The settings of training."""
        return dict(self.manifest["training"])

    @property
    def options(self) -> Mapping[str, Any]:
        """The protocol's options; none for a case without a request."""
        return dict(self.record.get("protocol", {}))

    @property
    def claim(self) -> str:
        """The status of the certificate; "" without one."""
        attempt = self.trial.attempt
        return attempt.certificate.status if attempt and attempt.certificate else ""

    @property
    def is_private(self) -> bool:
        """Whether a request met a private run."""
        attempt = self.trial.attempt
        return attempt is not None and attempt.epsilon_before is not None

    @property
    def faults(self) -> set[str]:
        """The names of the fault models."""
        return {each.get("use", "") for each in self.training["faults"]["models"]}

    @property
    def has_table(self) -> bool:
        """Whether the data are a table with statistics."""
        return bool(self.manifest["data"].get(STATISTICS, {}).get("columns"))

    @property
    def was_split_by_labels(self) -> bool:
        """Whether a share of each class of a table was held out."""
        data = self.manifest["data"]
        options = (data.get("recipe") or {}).get("dataset_options", {})
        is_divided = "label" in options and not any(map(options.get, ("peer", "test")))
        has_classes = data.get("about", {}).get("classes")
        return bool(is_divided and has_classes and options.get("split") != "by_id")

    @property
    def has_own_model(self) -> bool:
        """Whether the model is a user's module, a GNN or a language model."""
        return self.manifest["model"] is None

    @property
    def may_have_moved_planter(self) -> bool:
        """Whether samples of poisoned data were requested on a user's named graph."""
        data, graph = self.manifest["data"], self.manifest["topology"]
        name = data.get("about", {}).get("name", "")
        is_poisoned = "backdoored" in name or "mislabelled" in name
        # Reordering drops the recipe, and a built-in graph takes the data's names.
        if not is_poisoned or data.get("recipe") or graph.get("name") in topologies:
            return False
        return self.trial.kind == "samples" and has_names(graph["labels"])

    @property
    def reads_texts(self) -> bool:
        """Whether the model is a language model."""
        is_marked = PROMPT in self.manifest or "accumulates_gradients" in self.manifest
        return is_marked or self.measures("contains", "truth-ratio")

    @property
    def has_untested_exactness(self) -> bool:
        """Whether a twin was measured, but not by the distance that a bound allows."""
        claim = self.trial.attempt.certificate if self.trial.attempt else None
        if claim is None or not claims_exactness(claim):
            return False
        is_bounded = any(each.name == ROUNDING for each in claim.assumptions)
        has_twin = self.measures(*TWIN_METRICS)
        return is_bounded and has_twin and not self.measures(PARAMETER_DISTANCE)

    @property
    def has_tiny_convex_error(self) -> bool:
        """Whether an iterative convex solver left an error near its own tolerance."""
        model = (self.manifest["model"] or {}).get("use")
        solver = self.record.get("chosen", {}).get("solver")
        if model == "ridge-head" or (solver != "convex" and model != "linear"):
            return False
        return self.trial.scores.get("after", {}).get("test-mse", 1) < _TINY_MSE

    def uses(self, *names: str) -> bool:
        """Return whether the protocol or its method has one of the names."""
        attempt = self.trial.attempt
        return attempt is not None and not {*names}.isdisjoint(attempt.label.split("."))

    def measures(self, *starts: str) -> bool:
        """Return whether the name of one of its metrics begins so."""
        return any(
            x.startswith(starts) for own in self.trial.scores.values() for x in own
        )


class CorrectedResult(NamedTuple):
    """A wrong result of the versions up to ``last``.

    Attributes:
        last: The last version that had it.
        finding: What was wrong, as a clause.
        applies: Whether a result of such a version has it.
        of_protocol: Whether it concerns a protocol's row, not the whole setting.
        step: The ``earlier_steps`` by which further cases of such a study keep it.
    """

    last: Version
    finding: str
    applies: Callable[[StoredResult], object]
    of_protocol: bool = True
    step: str = ""


CORRECTIONS = (
    CorrectedResult(
        (0, 8),
        "fine-tune had only ten rounds by default, and lost accuracy on non-IID data",
        lambda x: x.options.get("use") == "fine-tune" and x.options.get("rounds") == 10,
    ),
    CorrectedResult(
        (0, 8),
        "the preset lamri2026 never ascended when a whole peer was forgotten",
        lambda x: (
            x.options.get("calibration") == "lamri_view" and x.trial.kind == "peer"
        ),
    ),
    CorrectedResult(
        (0, 8),
        "this baseline could skip or cut short a step that defines it",
        lambda x: x.uses(*_CUT_SHORT),
    ),
    CorrectedResult(
        (0, 8),
        "this protocol ignored the weight decay of training",
        lambda x: (
            x.uses(*_WITHOUT_DECAY)
            and x.training["local"].get("weight_decay")
            and not x.options.get("assume_stationary")
        ),
    ),
    CorrectedResult(
        (0, 7),
        "a stated rounding bound kept the remaining influence from refuting a claim",
        lambda x: x.has_untested_exactness,
    ),
    CorrectedResult(
        (0, 7),
        "the attack success rate was that of the last backdoor, whichever was removed",
        lambda x: (
            x.manifest["data"].get("about", {}).get("name", "").count("backdoored") > 1
            and x.measures("attack-success")
        ),
        of_protocol=False,
    ),
    CorrectedResult(
        (0, 7),
        "a peer's privacy noise counted as the influence of its data",
        lambda x: (
            x.training["trainer"].get("use") == "dp-gossip"
            and x.trial.influence_mode == "leave_out"
        ),
        of_protocol=False,
    ),
    CorrectedResult(
        (0, 7),
        "the request of backdoored or mislabelled hit another peer if the data named "
        "their peers in another order than the graph",
        lambda x: x.may_have_moved_planter,
        of_protocol=False,
    ),
    CorrectedResult(
        (0, 7),
        "a classifier with a truncated loss was scored by its loss",
        lambda x: NO_CLASS_SCORES in x.manifest and x.has_own_model,
        of_protocol=False,
    ),
    CorrectedResult(
        (0, 7),
        "the note of fast-retrain could miss that retrain is cheaper if peers are "
        "offline",
        lambda x: x.uses("fast-retrain") and x.faults & _OUTAGES,
    ),
    CorrectedResult(
        (0, 7),
        "fast-retrain could stop far too early on targets as small as these",
        lambda x: x.uses("fast-retrain") and x.has_tiny_convex_error,
        step="tight_tolerance",
    ),
    CorrectedResult(
        (0, 6),
        "a peer that missed the correction could be left out of the pending ones",
        lambda x: (
            x.faults and x.claim == "exact" and (x.has_table or x.trial.kind == "class")
        ),
    ),
    CorrectedResult(
        (0, 6),
        "a certificate counted pending peers among those that it covers",
        lambda x: x.claim == "pending",
    ),
    CorrectedResult(
        (0, 6),
        "a certificate could name a stronger reference than it had",
        lambda x: (
            x.claim
            and (
                x.uses("r2d", "graph-eraser")
                or x.options.get("coupled") is False
                or x.options.get("certify") == "transcript"
                or (x.uses("retrain") and x.is_private)
            )
        ),
    ),
    CorrectedResult(
        (0, 6),
        "private and uncoupled retraining met other faults than their costs describe",
        lambda x: (
            x.faults
            and x.uses("retrain")
            and (x.options.get("coupled") is False or x.is_private)
        ),
        step="other_faults",
    ),
    CorrectedResult(
        (0, 6),
        "the steps ran in evaluation mode, which matters for a module with dropout",
        lambda x: x.has_own_model and x.uses(*_IN_EVALUATION_MODE),
        step="evaluation_mode",
    ),
    CorrectedResult(
        (0, 6),
        "prompts, adapters or generated answers could be wrong",
        lambda x: x.reads_texts,
        of_protocol=False,
    ),
    CorrectedResult(
        (0, 6),
        "a peer that had departed still counted in the scores after a request",
        lambda x: x.record.get("pending") and any("churn" in name for name in x.faults),
    ),
    CorrectedResult(
        (0, 6),
        "a benchmark trained a directed graph with d-sgd instead of push-sum",
        lambda x: (
            x.manifest["topology"].get("directed")
            and x.manifest["topology"].get("stochastic") != "doubly"
            and x.training["trainer"].get("use") == "d-sgd"
        ),
        of_protocol=False,
    ),
    CorrectedResult(
        (0, 6),
        "steps with assume_stationary reported too many gradients and too much time",
        lambda x: x.options.get("assume_stationary"),
        step="all_passes",
    ),
    CorrectedResult(
        (0, 6),
        "scope-aware with the base task-vector trained on the forget set",
        lambda x: (
            x.uses("scope-aware") and "task-vector" in str(x.options.get("method"))
        ),
    ),
    CorrectedResult(
        (0, 5),
        "the metrics of influence were estimated in larger cases",
        lambda x: x.trial.influence_mode,
        of_protocol=False,
    ),
    CorrectedResult(
        (0, 5),
        "simulated time omitted waiting, and offline peers counted gradients",
        lambda x: x.faults and x.trial.attempt,
        of_protocol=False,
    ),
    CorrectedResult(
        (0, 5),
        "fast-retrain ignored the run's augmentation",
        lambda x: (
            x.uses("fast-retrain") and {"crop_padding", "flip"} & {*x.training["local"]}
        ),
        step="no_augmentation",
    ),
    CorrectedResult(
        (0, 4),
        "the heuristic step of one-shot-newton could miss the backdoor of a whole peer",
        lambda x: (
            x.uses("one-shot-newton")
            and x.trial.kind == "peer"
            and x.measures("attack-success")
        ),
    ),
    CorrectedResult(
        (0, 4),
        "parameter-distance could compare parameters under two scalings of a table",
        lambda x: x.has_table and x.measures("parameter-distance"),
        of_protocol=False,
    ),
    CorrectedResult(
        (0, 4),
        "a graph request could remove other nodes, and deleted test nodes were scored",
        lambda x: x.trial.kind == "graph",
        of_protocol=False,
    ),
    CorrectedResult(
        (0, 3),
        "personal layers and sampled clients were weighted or counted wrongly",
        lambda x: (
            x.training.get("local_layers")
            or "sampling" in x.training["trainer"].get("use", "")
        ),
        of_protocol=False,
    ),
    CorrectedResult(
        (0, 3),
        "retraining kept table statistics that could include forgotten rows",
        lambda x: x.has_table and x.trial.attempt,
        of_protocol=False,
    ),
    CorrectedResult(
        (0, 3),
        "the token could miss peers on a large ring or star",
        lambda x: (
            (
                x.uses("rr-du")
                or (x.uses("fast-retrain") and "hops" in x.record.get("info", ()))
            )
            and x.manifest["topology"].get("name") in ("ring", "star")
        ),
    ),
    CorrectedResult(
        (0, 3),
        "the heuristic step of one-shot-newton could overshoot without a note",
        lambda x: x.uses("one-shot-newton") and x.claim in ("", "heuristic"),
        step="unchecked_step",
    ),
    CorrectedResult(
        (0, 3),
        "projected-ascent stopped early, and forgot less than its authors' algorithm",
        lambda x: x.uses("projected-ascent"),
        step="stop_at_chance",
    ),
    CorrectedResult(
        (0, 3),
        "mia-entropy could reverse, and add up to 20 points to a gap",
        lambda x: x.measures("mia-entropy", "gap", "paired-gap"),
        of_protocol=False,
    ),
    CorrectedResult(
        (0, 3),
        "rounds-to-recover used a subset of the test set",
        lambda x: x.measures("rounds-to-recover"),
        of_protocol=False,
    ),
    CorrectedResult(
        (0, 2),
        "custom losses and modules could be trained otherwise than in PyTorch",
        lambda x: x.has_own_model,
        of_protocol=False,
    ),
    CorrectedResult(
        (0, 2),
        "the costs were counted wrongly",
        lambda x: (
            x.uses("rr-du")
            or x.options.get("curvature") == "local"
            or x.options.get("reentry") == "maintain"
        ),
    ),
    CorrectedResult(
        (0, 2),
        "u-lira of the original and the retrained model was that of one protocol",
        lambda x: x.measures("u-lira"),
        of_protocol=False,
    ),
    CorrectedResult(
        (0, 1),
        "several metrics, costs and guarantees were wrong",
        lambda x: x.trial.attempt,
        of_protocol=False,
    ),
    CorrectedResult(
        (0, 9),
        "the spread of influence was that of all data of the first owner",
        lambda x: x.trial.kind != "peer" and x.measures(*INFLUENCE_METRICS),
        of_protocol=False,
    ),
    CorrectedResult(
        (0, 10),
        "a forgotten label could decide which other rows of a table were held out",
        lambda x: x.claim in ("exact", "certified") and x.was_split_by_labels,
    ),
)


def with_correction_notes[T: Trial](
    trial: T, folder: Path, record: Mapping[str, Any]
) -> T:
    """Return a finished case's trial with a note for each correction that applies.

    ``folder`` is the case's, and ``record`` the trial's ``outcome.json``.
    """
    if not (folder / "manifest.json").is_file():  # tables need only a case's results
        return trial
    manifest = RunFolder(folder).read_json("manifest.json")
    result, version = StoredResult(trial, manifest, record), written_by(manifest)
    is_older = version < parse_version(__version__)
    if is_older and version <= (0, 9) and trial.attempt and trial.attempt.owners > 1:
        # Its hops count from the first owner, and not from the nearest.
        known = {key: x._replace(hops=()) for key, x in trial.measurements.items()}
        trial = replace(trial, measurements=known)
    steps = record.get("chosen", {}).get("earlier_steps", ())
    for number, correction in enumerate(CORRECTIONS):
        if is_older and version <= correction.last:
            origin = f"These results are from version {_format_version(version)}"
        elif correction.step in steps:
            last = _format_version(correction.last)
            origin = f"This sweep keeps the steps of version {last}"
        else:
            continue
        if not correction.applies(result):
            continue
        finding = f"{origin}, in which {correction.finding}."
        note = Note.advising(f"{CORRECTED}: {number}", finding, _ADVICE)
        if correction.of_protocol:
            trial = replace(trial, notes=(*trial.notes, note))
        else:
            trial = replace(trial, setting_notes=(*trial.setting_notes, note))
    return trial


def _format_version(version: Version) -> str:
    return ".".join(map(str, (*version, 0)))
