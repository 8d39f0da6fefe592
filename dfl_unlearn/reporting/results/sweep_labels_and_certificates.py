"""Display names and certificates of the protocols in a sweep's cases."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

from dfl_unlearn._core.files.atomic_write import from_json, to_json
from dfl_unlearn._core.files.corruption_errors import reraise_as_corruption
from dfl_unlearn.accounting.certificate import Certificate
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.reporting.results.setting_labels import (
    differing_keys,
    flatten_settings,
    format_settings,
)
from dfl_unlearn.reporting.results.sweep_cases import Case
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.unlearning.contracts import label_of
from dfl_unlearn.unlearning.protocol_json import protocol_of

NO_CLAIM = "none"
CLAIMS = (
    NO_CLAIM,
    "heuristic",
    "pending",
    "certified_conditional",
    "certified",
    "exact",
)
"""Certificate statuses, from weakest to strongest."""


@dataclass(frozen=True, kw_only=True)
class Attempt:
    """One execution of a request by a protocol in a case.

    ``label`` names the protocol in the case's tables and ``name`` in the sweep's, with
    the distinguishing settings (or a number) added if a case uses it several times.
    """

    name: str
    label: str
    request: str
    certificate: Certificate | None

    @property
    def claim(self) -> str:
        """The certificate's status, or ``"none"``."""
        return NO_CLAIM if self.certificate is None else self.certificate.status

    @property
    def epsilon(self) -> float | None:
        """The certificate's guaranteed epsilon, or else its nominal one."""
        known = self.certificate
        if known is None:
            return None
        return known.nominal_epsilon if known.epsilon is None else known.epsilon


def read_attempts(case: Case) -> tuple[Attempt, ...]:
    """Read a complete case's attempts in order, or raise StoreCorruptError."""
    folder = RunFolder(case.folder)
    with reraise_as_corruption(folder.root):
        config = folder.read_json("config.json")
        found = []
        for place in folder.path("outcomes").glob("*/outcome.json"):
            at = f"outcomes/{place.parent.name}"
            told = folder.read_json(f"{at}/outcome.json")
            request = folder.read_json(f"{at}/request.json")["request_id"]
            found.append((told["order"], at, told["protocol"], str(request)))
        found.sort(key=lambda attempt: attempt[:2])
        forms = [*config.get("unlearning", ()), *(form for _, _, form, _ in found)]
        names = _protocol_names(forms, case.point)
        return tuple(
            Attempt(
                name=names[to_json("", form)],
                label=_label_from_json(to_json("", form)),
                request=request,
                certificate=_read_certificate(folder, at),
            )
            for _, at, form, request in found
        )


def row_names_differ(attempts: Sequence[Attempt]) -> bool:
    """Return whether ``protocol_names_by_row`` differs from the rows' own labels."""
    different = {(attempt.label, attempt.request) for attempt in attempts}
    return len(different) < len(attempts) or any(a.name != a.label for a in attempts)


def protocol_names_by_row(
    rows: Sequence[Mapping[str, Any]], attempts: Sequence[Attempt]
) -> list[str]:
    """Return the sweep-level protocol name for each metric row of a case.

    A case writes rows in the order of its attempts. If several attempts share a label
    and request, the k-th row with the same key belongs to the k-th attempt.

    Raises:
        ValueError: If there are more duplicate rows than attempts.
    """
    named: dict[tuple[str, str], list[str]] = {}
    for attempt in attempts:
        named.setdefault((attempt.label, attempt.request), []).append(attempt.name)
    seen: dict[tuple[Any, ...], int] = {}
    result = []
    for row in rows:
        label, request = row["protocol"], row["request"]
        names = named.get((label, request), [label])
        what = (row["world"], row["metric"], row["set"], row["peer"])
        number = seen[label, request, *what] = seen.get((label, request, *what), -1) + 1
        if number >= len(names):
            raise ValueError(
                f"{number + 1} rows of {label} on {request} for {len(names)} attempts"
            )
        result.append(names[number])
    return result


def _distinguishing_keys(
    settings: Sequence[Mapping[str, Any]], keys: list[str]
) -> list[str]:
    """Return the first key that alone distinguishes all settings, else all keys."""
    for key in keys:
        if len({to_json("", one.get(key)) for one in settings}) == len(settings):
            return [key]
    return keys


def _protocol_names(
    forms: Sequence[Mapping[str, Any]], axes: Mapping[str, Any]
) -> dict[str, str]:
    """Return the display name of each protocol of a case, keyed by its JSON.

    Settings that an axis varies are omitted, so a curve along it keeps one name.
    """
    fields = [field.strip() for axis in axes for field in axis.split(",")]
    varied = {f.split(".", 2)[-1] for f in fields if f.startswith("unlearning.")}
    alike: dict[str, dict[str, dict[str, Any]]] = {}
    for form in forms:
        text = to_json("", form)
        alike.setdefault(_label_from_json(text), {})[text] = flatten_settings(form)
    names: dict[str, str] = {}
    for label, settings in alike.items():
        keys = [k for k in differing_keys(list(settings.values())) if k not in varied]
        keys = _distinguishing_keys(list(settings.values()), keys)
        words = [
            f"{label} {format_settings(one, keys)}".rstrip()
            for one in settings.values()
        ]
        if len(set(words)) < len(words):
            words = [f"{label} ({k})" for k in range(1, len(words) + 1)]
            words[0] = label
        names.update(zip(settings, words, strict=True))
    return names


@cache
def _label_from_json(text: str) -> str:
    """Return the label of a protocol given as JSON."""
    form = from_json(text)
    try:
        return label_of(protocol_of(form))
    except DflUnlearnError:  # from a plugin that is not installed
        return str(form["use"])


def _read_certificate(folder: RunFolder, at: str) -> Certificate | None:
    if not folder.path(f"{at}/certificate.json").is_file():
        return None
    return Certificate.from_json(folder.read_text(f"{at}/certificate.json"))
