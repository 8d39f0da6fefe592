"""The trials of a sweep: what each protocol did with each request in each case."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from dfl_unlearn._core.files.atomic_write import to_json
from dfl_unlearn._core.files.corruption_errors import reraise_as_corruption
from dfl_unlearn._core.wording import counted
from dfl_unlearn.evaluation.tables.metric_table import NETWORK
from dfl_unlearn.evaluation.tables.row_schema import INFLUENCE_MODE
from dfl_unlearn.evaluation.training_scores import TRAINING
from dfl_unlearn.reporting.results.influence_notes import (
    joined_modes,
)
from dfl_unlearn.reporting.results.missing_results import is_deliberate, missing_reason
from dfl_unlearn.reporting.results.setting_labels import (
    differing_keys,
    flatten_settings,
    format_settings,
)
from dfl_unlearn.reporting.results.sweep_cases import Case, shown
from dfl_unlearn.reporting.results.sweep_labels_and_certificates import (
    Attempt,
    protocol_label,
    stated_requests,
)
from dfl_unlearn.reporting.results.sweep_view import SweepView
from dfl_unlearn.reporting.results.ties import NOISE_FLOOR, NOISE_FLOOR_PROTOCOL
from dfl_unlearn.simulation.folder.run_folder import RunFolder

_METHOD_AXIS = re.compile(r"unlearning(\.\d+(\.use)?)?")
_REQUEST_AXIS = re.compile(r"forget(\.\d+)?")

Scores = Mapping[str, Mapping[str, float]]
"""World -> metric -> the network's value."""


@dataclass(frozen=True, kw_only=True)
class Trial:
    """One request to one protocol in one case.

    Attributes:
        case: The case.
        setting: Its value, as text, on each axis that does not choose the protocol.
        method: The protocol's label, with the settings that tell it from others.
        group: Id of the request in the experiment; "" if the case has no results.
        request: Description of that request.
        kind: Its kind, as the experiment names it.
        request_id: Id of the request executed; ``each-peer`` has one per peer.
        attempt: The attempt; None if there is a ``reason``, or no request.
        record: Its ``outcome.json``.
        scores: Its metrics.
        reason: Why there is no result, or "".
        crashed: Whether that is a fault, rather than the protocol's own verdict.
        influence_mode: The mode of its metrics of influence, or "".
    """

    case: Case
    setting: Mapping[str, str]
    method: str
    group: str = ""
    request: str = ""
    kind: str = ""
    request_id: str = ""
    attempt: Attempt | None = None
    record: Mapping[str, Any] = field(default_factory=dict)
    scores: Scores = field(default_factory=dict)
    reason: str = ""
    crashed: bool = False
    influence_mode: str = ""

    @property
    def is_training(self) -> bool:
        """Whether it holds the scores of a case without a request."""
        return self.attempt is None and bool(self.scores)


def is_request_axis(axis: str) -> bool:
    """Return whether the values of an axis are whole requests."""
    return bool(_REQUEST_AXIS.fullmatch(axis))


def read_trials(view: SweepView) -> Iterator[Trial]:
    """Yield the trials of all cases, in the order of the plan."""
    scores: dict[tuple[str, str], dict[str, dict[str, dict[str, float]]]] = {}
    rows = view.frame.loc[view.frame["peer"] == NETWORK]
    columns = ["case", "request", "protocol", "world", "metric", "value"]
    for name, request, protocol, world, metric, value in rows[columns].to_numpy(object):
        worlds = scores.setdefault((name, request), {}).setdefault(protocol, {})
        worlds.setdefault(world, {})[metric] = float(value)
    modes = {}
    if INFLUENCE_MODE in rows:
        traced = rows.groupby(["case", "request"])[INFLUENCE_MODE]
        modes = traced.agg(joined_modes).to_dict()
    chosen = [axis for axis in view.axes if _METHOD_AXIS.fullmatch(axis)]
    forms = {case.name: _protocol_forms(case, chosen) for case in view.cases}
    listed = [f for own in forms.values() for f in own if f != NOISE_FLOOR_PROTOCOL]
    methods = _short_names(listed, protocol_label)
    methods[_key(NOISE_FLOOR_PROTOCOL)] = "retrain", NOISE_FLOOR
    values = {
        axis: _short_names([case.point[axis] for case in view.cases], _value_label)
        for axis in view.axes
        if axis not in chosen
    }
    for case in view.cases:
        setting = {a: names[_key(case.point[a])][1] for a, names in values.items()}
        own = [methods[_key(form)] for form in forms[case.name]]
        trial = Trial(case=case, setting=setting, method="")
        if case.status == "done":
            with reraise_as_corruption(case.folder):
                for one in _finished_trials(trial, view.attempts[case.name], scores):
                    apart = f" {one.attempt.algorithm}" if one.attempt else " "
                    name = one.method.removesuffix(apart)
                    method = dict(own).get(name, name) + one.method[len(name) :]
                    mode = modes.get((case.name, one.request_id), "")
                    yield replace(one, method=method, influence_mode=mode)
            continue
        kind, _, message = case.error.partition(": ")
        crashed = bool(case.traceback or (case.error and not is_deliberate(kind)))
        reason = "not run yet"
        if case.error:
            reason = missing_reason(kind, message, crashed=crashed)
        planned = () if own else view.plan.get("base", {}).get("unlearning", ())
        labels = [name for _, name in own] or [*map(protocol_label, planned)]
        for name in labels or [TRAINING]:
            yield replace(trial, method=name, reason=reason, crashed=crashed)


def _finished_trials(
    blank: Trial,
    attempts: Sequence[Attempt],
    scores: Mapping[tuple[str, str], Mapping[str, Scores]],
) -> Iterator[Trial]:
    folder = RunFolder(blank.case.folder)
    asked = stated_requests(folder.read_json("config.json"))
    if trained := scores.get((blank.case.name, ""), {}).get(TRAINING):
        yield replace(blank, method=TRAINING, scores=trained)

    def of_request(name: str, **fields: Any) -> Trial:
        group = name if name in asked else name.rpartition(".")[0]
        words = _describe_request(asked[group]) if group in asked else name
        fields["kind"] = asked[group]["kind"] if group in asked else ""
        group = group if group in asked else name
        return replace(blank, group=group, request=words, request_id=name, **fields)

    places = sorted(folder.path("outcomes").glob("*/outcome.json"))
    records = [folder.read_json(f"outcomes/{p.parent.name}/{p.name}") for p in places]
    records.sort(key=lambda record: record["order"])
    for attempt, record in zip(attempts, records, strict=True):
        measured = scores.get((blank.case.name, attempt.request), {})
        alike = [other for other in attempts if other.request == attempt.request]
        name = attempt.name
        if name not in measured and len(measured) == len(alike):
            name = list(measured)[alike.index(attempt)]  # a plugin's own label
        found = measured.get(name, {})
        yield of_request(
            attempt.request, method=name, attempt=attempt, record=record, scores=found
        )
    for refused in blank.case.refused:
        reason = missing_reason(refused.error, refused.message)
        yield of_request(refused.request, method=refused.protocol, reason=reason)


def _describe_request(form: Mapping[str, Any]) -> str:
    kind = form["kind"]
    owners = f"peer {form.get('peer')}"
    if "peers" in form:
        owners = f"peer{'s' * (len(form['peers']) > 1)} {shown(form['peers'])}"
    if kind == "samples" and "fraction" in form:
        return f"{100 * form['fraction']:g} % of the samples of {owners}"
    if kind == "samples":
        size = len(form["indices"])
        return f"{size:,} sample{'s' * (size > 1)} of {owners}"
    if kind == "class":
        name = (
            f"label {form['label']!r}"
            if "label" in form
            else f"class {form['class_id']}"
        )
        return name + f" of {owners}" * ("peers" in form)
    if kind == "graph":
        parts = [
            counted(len(form[f"{x}s"]), x) for x in ("node", "edge") if f"{x}s" in form
        ]
        what = "features of " * ("features" in form) + " and ".join(parts)
        return what + f" of {owners}" * ("peer" in form)
    if kind == "records":
        return counted(len(form["ids"]), "record")
    words = {"each-peer": "each peer in turn", "poisoned": "the poisoned samples"}
    return words.get(kind, owners) + " (leaving)" * (form.get("departure") == "leave")


def _protocol_forms(case: Case, axes: Sequence[str]) -> list[Mapping[str, Any]]:
    """Return the tables of the protocols that the axes choose for a case."""
    found: list[Any] = []
    for value in (case.point[axis] for axis in axes):
        found += value if isinstance(value, list) else [value]
    return [{"use": one} if isinstance(one, str) else one for one in found if one]


def _value_label(value: Any) -> str:
    if isinstance(value, Mapping) and "use" in value:
        value = {key: value[key] for key in ("use", "name") if key in value}
    return str(shown(value))


def _key(value: Any) -> str:
    return to_json("point", value)


def _short_names(
    values: Sequence[Any], label: Callable[[Any], str]
) -> dict[str, tuple[str, str]]:
    """Return each value's label, and that label with the settings that set it apart."""
    alike: dict[str, dict[str, Any]] = {}
    for key, value in {_key(value): value for value in values}.items():
        flat = flatten_settings(value) if isinstance(value, Mapping) else {}
        alike.setdefault(label(value), {})[key] = flat
    found = {}
    for name, settings in alike.items():
        keys = differing_keys(list(settings.values()))
        for key, own in settings.items():
            found[key] = name, f"{name} {format_settings(own, keys)}".rstrip()
    return found
