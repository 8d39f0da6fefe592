"""What an extractor has seen, as a certificate says it.

A head forgets; the extractor below it does not. A claim is therefore certified only
where no row of a peer can have gone into the extractor: it was drawn from a seed, or
its weights were public before the rows were made. That a benchmark is not on the list
of a model's training sets is not enough where both were collected from the web.
"""

from dataclasses import dataclass
from datetime import date

from dfl_unlearn._base.assumption import Assumption, Source, State
from dfl_unlearn.data.extractors.contract import Extractor, Saw
from dfl_unlearn.errors import DataError


@dataclass(frozen=True, kw_only=True)
class Published:
    """Weights whose origin is on record.

    Attributes:
        name: On the model hub.
        year: They were public by its end.
        trained_on: What their makers say that they saw.
    """

    name: str
    year: int
    trained_on: str


PUBLISHED = {
    "ae1e99fcefd534ed978cdeb8326f08030c96e28b7a81ffcbc98a857c84d14be1": Published(
        name="facebook/dinov2-small",
        year=2023,
        trained_on="142 million images from ImageNet-22k and the web",
    ),
    "80c49dee3da4822c009c5a7fe591e9223c5a2cfcf95a4067ca4dfb5a7b89c612": Published(
        name="timm/resnet18.a1_in1k",
        year=2023,
        trained_on="ImageNet-1k, photographs from the web",
    ),
    "53aa51172d142c89d9012cce15ae4d6cc0ca6895895114379cacb4fab128d9db": Published(
        name="sentence-transformers/all-MiniLM-L6-v2",
        year=2023,
        trained_on="over a billion pairs of sentences from the web",
    ),
}
"""By the SHA-256 of ``model.safetensors``: a name may come to mean other weights."""

_STATED: dict[Saw | None, tuple[State, str]] = {
    None: (
        "unknown",
        "the claim holds if it was trained on none of the forgotten rows, and what it "
        "was trained on is not known",
    ),
    "other_data": (
        "held",
        "stated, not checked: it saw none of the peers' rows, so that these are in the "
        "head alone",
    ),
    "these_data": (
        "violated",
        "it saw rows of the peers, and they stay in it whatever the head forgets",
    ),
}


def seen(extractor: Extractor, saw: Saw | None, oldest: date | None) -> Assumption:
    """Return what claims on a head take of its extractor.

    - oldest: Day of the peers' oldest row, or None; the result does not tell it.
    """
    name, known = extractor.name, PUBLISHED.get(extractor.weights or "")
    if extractor.drawn:
        return _of(name, "proven", "held", "made of public numbers: it saw no data")
    if saw == "older_data":
        note = (
            f"its weights were public by the end of {_year(name, known, oldest)} and "
            "every row is dated later, so it saw none of them"
        )
        return _of(name, "set", "held", note)
    if saw is None and known is not None:
        note = (
            "the claim holds if none of the forgotten rows is among what it was "
            f"trained on, {known.trained_on}"
        )
        return _of(name, "assumed", "unknown", note)
    return stated(name, saw)


def stated(name: str, saw: Saw | None) -> Assumption:
    """Return what claims take of an extractor on its user's word, or without any."""
    return _of(name, "assumed", *_STATED[saw])


def _year(name: str, known: Published | None, oldest: date | None) -> int:
    """Return by when the weights were public, if every row is younger."""
    if known is None:
        names = ", ".join(each.name for each in PUBLISHED.values())
        raise DataError(
            f"saw: 'older_data' needs weights whose date is on record ({names}), got "
            f"those of {name}; take one of these, or state saw='other_data'"
        )
    if oldest is None:
        raise DataError(
            "saw: 'older_data' needs the day on which each row was made, got none; "
            "name a table's column by date=..., or call data.dated(dates)"
        )
    if oldest.year <= known.year:
        raise DataError(
            f"saw: 'older_data' needs rows made after {known.year} for {name}, got an "
            "older one; leave such rows out, or leave out saw for a conditional claim"
        )
    return known.year


def _of(name: str, source: Source, state: State, note: str) -> Assumption:
    return Assumption(
        name="feature extractor", value=name, source=source, state=state, note=note
    )
