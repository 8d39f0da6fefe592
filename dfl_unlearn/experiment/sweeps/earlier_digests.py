"""The digests that versions 0.2.0 to 0.5.0 recorded for a user's objects.

They covered the attributes and class names of this package's models. Up to 0.4.0, they
also covered every field of its classes, by position, and the notes of assumptions.
``released_classes.json`` holds these as they were, so that later attributes, names,
fields and wordings do not change the digests.
"""

import copy
import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import Field, dataclass, fields, is_dataclass, replace
from functools import cache, cached_property, partial
from itertools import chain, product
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor, nn

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn._core.stated_options import written_members
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.experiment.sweeps.given_parts import our_attributes
from dfl_unlearn.experiment.sweeps.input_digest import input_digest
from dfl_unlearn.experiment.sweeps.user_code_digest import (
    Digester,
    data_identifiers,
    is_generated,
    our_fields,
    source_positions,
)
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.modules.output_to_logits import FIRST
from dfl_unlearn.models.modules.running_statistics import WITHOUT_BUFFERS
from dfl_unlearn.registry import is_ours

VERSIONS = ("0.4.0", "0.3.0", "0.2.0")
_CACHES = {  # what this package's models and losses derive from their other attributes
    *("_tried", "_moved", "_way", "_reduced"),
    *("coupling", "one_at_a_time", "needs_pairs", "least_batch"),
    *("column", "column_targets"),
}


class StructureDigester(Digester):
    """Hashes as version 0.5.0 did; a later attribute counts if a user gave it."""

    _version = "0.5.0"

    def is_stated(self, value: Any, field: Field[Any]) -> bool:
        """Leave out whether a request states its owner, and an encoder's release."""
        if field.name in {"chat", "by_hand"} & our_fields(type(value)):
            return field.name == "chat" and bool(value.chat)
        return field.name != "any_owner" and super().is_stated(value, field)

    def is_unset(self, model: FlatModel, name: str) -> bool:
        """Return whether an attribute has the value of its class, or else None."""
        return self._equal(vars(model)[name], getattr(type(model), name, None))

    def _name(self, entry: Any) -> str:
        name: str = entry.__qualname__
        renamed = _released()["renamed"].get(name, {}) if is_ours(entry) else {}
        return str(renamed.get(self._version, name))

    def _object_parts(self, value: Any) -> Iterator[object]:
        return self._instance_parts(value)

    def _attribute_parts(self, value: Any) -> Iterator[object]:
        ours = is_ours(type(value))
        skipped = our_attributes(type(value))
        skipped -= set(_released()["model attributes"].split())
        skipped -= set(_released()["model attributes of 0.5.0"].split())
        if isinstance(value, nn.Module):
            skipped |= {"training", FIRST, WITHOUT_BUFFERS}
        if isinstance(value, FlatModel):
            yield from (value.condition, value.start is None)
            skipped -= {k for k, x in value.identity().items() if x is not None}
            skipped |= set() if self._weights else {"start"}
            if ours:
                skipped |= {name for name in vars(value) if self.is_unset(value, name)}
        if ours or isinstance(value, FlatModel):
            skipped |= _CACHES
        for name, held in vars(value).items():
            cached = isinstance(getattr(type(value), name, None), cached_property)
            if "hooks" in name and isinstance(held, Mapping):  # keyed by a counter
                yield list(held.values())
            elif name not in skipped and not cached:
                yield from (name, held)


class ReleasedDigester(StructureDigester):
    """Hashes as one of ``VERSIONS`` did.

    A later field counts if it is set, so a changed program never gets the old digest.
    With ``frozen_notes``, assumptions have the notes of that time.
    """

    reads_sparse_arrays = False

    def __init__(
        self, package: str, weights: bool, *, version: str, frozen_notes: bool
    ) -> None:
        """Store the version."""
        super().__init__(package, weights)
        self._version = version
        self._notes = _released()["notes"] if frozen_notes else {}

    def field_parts(self, value: Any) -> Iterator[object]:
        """Yield the values of a dataclass's fields, without their names."""
        kind = type(value)
        later = self._later_fields(kind)
        ours = is_ours(kind)
        for each in fields(value):
            held = getattr(value, each.name, None)
            key = f"{kind.__qualname__}.{each.name}" if ours else ""
            if key in _released()["ignored"]:
                continue
            optional = each.name in later or key in _released()["only if set"]
            if optional and not self.is_stated(value, each):
                continue
            if isinstance(value, Assumption) and each.name == "note":
                about = f"{value.name}: {value.state}"
                held = self._notes.get(about, held)
                held = self._notes.get(f"{about} in {self._version}", held)
            elif isinstance(value, PeerData) and each.name == "origin":
                held = source_positions(value)
            yield held
        if isinstance(value, PeerData):
            yield from data_identifiers(value)

    def is_unset(self, model: FlatModel, name: str) -> bool:
        """Return whether an attribute is a later one, and has its default."""
        if model.reads_texts and name in ("rows_at_a_time", "keeps_start"):
            return True
        if (name, self._version) == ("_moved_buffers", "0.2.0"):
            return True
        is_later = name not in _released()["model attributes"].split()
        return is_later and super().is_unset(model, name)

    def members(self, kind: type) -> dict[str, Any]:
        """Return a class's members, with generated methods for the earlier fields."""
        members = written_members(kind)
        if not is_dataclass(kind) or not (later := self._later_fields(kind)):
            return members
        earlier = _without_fields(kind, later)
        self._known[id(earlier)] = earlier, "cycle"  # its methods refer to it
        return {
            name: vars(earlier).get(name, member) if is_generated(member) else member
            for name, member in members.items()
        }

    def _later_fields(self, kind: type) -> set[str]:
        """Return the fields that this package has given a class since the version."""
        names = our_fields(kind)
        if not names:
            return set()
        base = next(x for x in kind.__mro__ if is_ours(x) and is_dataclass(x))
        # Classes of several modules may share a name.
        namesakes = _released()["fields"].get(base.__qualname__, ())
        candidates = (names - set(known.split()) for known in namesakes)
        later = min(candidates, key=len, default=set())
        for version in VERSIONS[: VERSIONS.index(self._version)]:
            added = _released()["added in"][version].get(base.__qualname__, "")
            later |= names & set(added.split())
        return later


def _without_fields(kind: Any, names: set[str]) -> type:
    """Return a dataclass with the name and options of ``kind``, and fewer fields."""
    kept = [each for each in fields(kind) if each.name not in names]
    namespace: dict[str, Any] = {each.name: copy.copy(each) for each in kept}
    namespace["__annotations__"] = {each.name: each.type for each in kept}
    for name in ("__module__", "__qualname__", "__post_init__"):
        if hasattr(kind, name):
            namespace[name] = getattr(kind, name)
    options = {
        name: getattr(kind.__dataclass_params__, name)
        for name in ("eq", "order", "unsafe_hash", "frozen")
    }
    earlier: type = dataclass(**options)(type(kind.__name__, (), namespace))
    return earlier


@cache
def _released() -> Any:
    text = Path(__file__).with_name("released_classes.json").read_text("utf-8")
    return json.loads(text)


def released_digests(held: object, draws: Iterable[Tensor] = ()) -> Iterator[str]:
    """Yield what earlier versions may have recorded for an object, newest first.

    They hashed a model's initial weights; ``draws`` are those of other processors.
    """
    if isinstance(held, FlatModel):
        if held.differs_from_0_6():
            with suppress(ValueError):  # that version may have failed on its texts
                yield input_digest(held.with_inputs_of_0_6())
        held = held.with_inputs_of_0_5()
    for start in chain([None], draws):
        yield input_digest(held, StructureDigester, start)
        earlier = held.without_stored_start() if isinstance(held, FlatModel) else held
        for frozen, version in product((True, False), VERSIONS):
            digester = partial(ReleasedDigester, version=version, frozen_notes=frozen)
            if version == "0.2.0" and isinstance(held, PeerData):
                yield input_digest(_as_in_0_2(held), digester)
            else:
                yield input_digest(earlier, digester, start)


def _as_in_0_2(data: PeerData) -> PeerData:
    """Return the data without the options that restore that version's behaviour."""
    if data.recipe is None:
        in_order = np.array_equal(data.origin, data.source_records.train_origin)
        if in_order and data.ids is None:
            # Overlapping subsets had a position for each copy of a sample.
            origin = np.arange(len(data.origin))
            records = replace(data.source_records, train_origin=origin)
            data = replace(data, origin=origin, records=records)
        return data
    recipe = {key: x for key, x in data.recipe.items() if key != "legacy"}
    options = recipe["dataset_options"].items()
    recipe["dataset_options"] = {key: x for key, x in options if key != "legacy_cells"}
    return replace(data, recipe=recipe)
