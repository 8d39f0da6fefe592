"""The measured values behind a certificate, which must stay with the data owner.

A certificate depends only on public values and the noisy release: it states that a
distance was within its public bound, but not the distance itself. The distance is
measured on the forget set without noise and so leaks information about it. It is
available here to the data owner or the person who runs the simulation.
"""

import html
import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace

from dfl_unlearn._core import validate
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn._core.files.strict_json import from_json
from dfl_unlearn.errors import StoreCorruptError

HEADING = (
    "EVIDENCE — must not leave the owner of the forget set: these values were "
    "measured on it and carry no noise"
)


@dataclass(frozen=True, kw_only=True)
class Evidence:
    """The values measured on the forget set for one certificate.

    ``measured`` holds the assumptions whose values the certificate omits, and ``notes``
    the remarks that contain other measured values.
    """

    method: str
    request_id: str
    measured: tuple[Assumption, ...] = ()
    notes: tuple[str, ...] = ()

    @classmethod
    def of(
        cls,
        method: str,
        request_id: str,
        assumptions: Sequence[Assumption],
        notes: Sequence[str] = (),
    ) -> Evidence:
        """Return the measured values among a certificate's assumptions and notes."""
        found = tuple(a for a in assumptions if without_measured_value(a) != a)
        return cls(
            method=method, request_id=request_id, measured=found, notes=tuple(notes)
        )

    def __str__(self) -> str:
        """Return the evidence as a block of text."""
        lines = [HEADING, f"  method: {self.method}   request: {self.request_id}"]
        for a in self.measured:
            value = a.value if isinstance(a.value, str) else f"{a.value:.6g}"
            note = f" ({a.note})" if a.note else ""
            lines.append(f"    - {a.name} = {value}{note}")
        lines += [f"    - {note}" for note in self.notes]
        return "\n".join(validate.strip_control_chars(line) for line in lines)

    def _repr_html_(self) -> str:
        """Return the same text as a collapsed HTML block, for notebooks."""
        return (
            f"<details><summary>{html.escape(HEADING)}</summary>"
            f"<pre>{html.escape(str(self))}</pre></details>"
        )

    def to_json(self) -> str:
        """Return the fields, ``format`` and the heading as one JSON object."""
        told = {"format": 1, "warning": HEADING, **asdict(self)}
        return json.dumps(told, indent=2, allow_nan=False)

    @classmethod
    def from_json(cls, text: str) -> Evidence:
        """Parse the output of ``to_json``; raise ``StoreCorruptError`` if invalid."""
        try:
            record = from_json(text)
            validate.one_of((1,), format=record["format"])
            return cls(
                method=str(record["method"]),
                request_id=str(record["request_id"]),
                measured=tuple(Assumption(**each) for each in record["measured"]),
                notes=tuple(map(str, record["notes"])),
            )
        except (LookupError, TypeError, ValueError) as error:
            raise StoreCorruptError(
                "evidence.json: must be evidence of a known format, got: "
                f"{validate.strip_control_chars(str(error))[:200]}; restore it from a "
                "copy"
            ) from error


def without_measured_value(assumption: Assumption) -> Assumption:
    """Return an assumption without its measured value, for use in a certificate.

    The value becomes ``held`` or ``missed`` and its source ``set``, since only the
    check against a public bound remains.
    """
    if assumption.source != "measured" or isinstance(assumption.value, str):
        return assumption
    held = assumption.state == "held"
    return replace(assumption, value="held" if held else "missed", source="set")
