"""Certificate assumptions about the training data of a feature extractor.

Unlearning changes the head but not the frozen extractor. A guarantee is therefore
certified only if no peer's sample can have influenced the extractor: either it was
generated from a seed, or its weights were public before the samples were created. A
benchmark's absence from a model's list of training sets is not enough if both were
collected from the web.
"""

from dataclasses import dataclass
from datetime import date

from dfl_unlearn._core.assumption import Assumption, Source, State
from dfl_unlearn.data.extractors.interface import Extractor, Saw
from dfl_unlearn.errors import DataError


@dataclass(frozen=True, kw_only=True)
class KnownWeights:
    """Pretrained weights with a known publication date.

    ``name`` is the one on the model hub. The weights were public by the end of
    ``year``, and ``trained_on`` is their training data according to the authors.
    """

    name: str
    year: int
    trained_on: str


PUBLISHED = {
    "ae1e99fcefd534ed978cdeb8326f08030c96e28b7a81ffcbc98a857c84d14be1": KnownWeights(
        name="facebook/dinov2-small",
        year=2023,
        trained_on="142 million images from ImageNet-22k and the web",
    ),
    "80c49dee3da4822c009c5a7fe591e9223c5a2cfcf95a4067ca4dfb5a7b89c612": KnownWeights(
        name="timm/resnet18.a1_in1k",
        year=2023,
        trained_on="ImageNet-1k, photographs from the web",
    ),
    "53aa51172d142c89d9012cce15ae4d6cc0ca6895895114379cacb4fab128d9db": KnownWeights(
        name="sentence-transformers/all-MiniLM-L6-v2",
        year=2023,
        trained_on="over a billion pairs of sentences from the web",
    ),
}
"""Keyed by the SHA-256 of ``model.safetensors``, since a name can be reused."""

_STATED: dict[Saw | None, tuple[State, str]] = {
    None: (
        "unknown",
        "the guarantee holds if it was trained on none of the forgotten samples, and "
        "its training data are unknown",
    ),
    "other_data": (
        "held",
        "stated, not checked: it was trained on none of the peers' samples, so these "
        "affect only the head",
    ),
    "these_data": (
        "violated",
        "it was trained on samples of the peers, and unlearning in the head does not "
        "remove them from it",
    ),
}


def extractor_assumption(
    extractor: Extractor, saw: Saw | None, oldest: date | None
) -> Assumption:
    """Return the assumption that guarantees for a head make about its extractor.

    ``oldest`` is the date of the peers' oldest sample, or None. The result does not
    reveal it.
    """
    name, known = extractor.name, PUBLISHED.get(extractor.weights or "")
    if extractor.drawn:
        return _make_assumption(
            name,
            "proven",
            "held",
            "built from public values only, without training data",
        )
    if saw == "older_data":
        note = (
            "its weights were public by the end of "
            f"{_check_samples_postdate_model(name, known, oldest)} and every sample is "
            "dated later, so it was trained on none of them"
        )
        return _make_assumption(name, "set", "held", note)
    if saw is None and known is not None:
        note = (
            "the guarantee holds if none of the forgotten samples is in its training "
            f"data, {known.trained_on}"
        )
        return _make_assumption(name, "assumed", "unknown", note)
    return assumption_from_user_statement(name, saw)


def assumption_from_user_statement(name: str, saw: Saw | None) -> Assumption:
    """Return the extractor assumption given only the user's statement, or none."""
    return _make_assumption(name, "assumed", *_STATED[saw])


def _check_samples_postdate_model(
    name: str, known: KnownWeights | None, oldest: date | None
) -> int:
    """Return the weights' publication year, checking that all samples are newer."""
    if known is None:
        names = ", ".join(each.name for each in PUBLISHED.values())
        raise DataError(
            "saw: 'older_data' needs weights with a known publication date "
            f"({names}), got those of {name}; use one of these, or state "
            "saw='other_data'"
        )
    if oldest is None:
        raise DataError(
            "saw: 'older_data' needs the creation date of each sample, got none; "
            "name a table's column with date=..., or call data.dated(dates)"
        )
    if oldest.year <= known.year:
        raise DataError(
            f"saw: 'older_data' needs samples created after {known.year} for {name}, "
            "got an older one; remove such samples, or omit saw for a conditional "
            "guarantee"
        )
    return known.year


def _make_assumption(name: str, source: Source, state: State, note: str) -> Assumption:
    return Assumption(
        name="feature extractor", value=name, source=source, state=state, note=note
    )
