"""Protocols as JSON values, and back; methods inside them stand under ``use``."""

from collections.abc import Mapping
from typing import Any

from dfl_unlearn._base.fields import MEANT, omitted_fields, stored_fields, to_tables
from dfl_unlearn._base.strict import read_strict
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.registry import Registry
from dfl_unlearn.unlearning.contracts import UnlearningProtocol, unlearners
from dfl_unlearn.unlearning.one_model.local import UnlearningMethod, methods

REGISTRIES: dict[Any, Registry[Any]] = {
    UnlearningProtocol: unlearners,
    UnlearningMethod[TensorBatch]: methods,
}
"""What stands under ``use``, by the type that a field is annotated with."""


def form_of(protocol: UnlearningProtocol) -> dict[str, Any]:
    """Return a protocol's name and fields as JSON values; ``protocol_of`` reads it."""
    tables = to_tables(stored_fields(protocol), (methods,))
    return {"use": unlearners.name_of(protocol), **tables}


def protocol_of(form: Mapping[str, Any]) -> UnlearningProtocol:
    """Return the protocol that ``form_of`` wrote."""
    kind: Any = UnlearningProtocol
    protocol: UnlearningProtocol = read_strict(
        kind, as_stored(form), "", registries=REGISTRIES, path="protocol"
    )
    return protocol


def as_stored(form: Any, *, earlier_defaults: bool = False) -> Any:
    """Return a protocol's table with the values that its omitted fields stand for.

    - form: Anything that is not the table of a registered protocol is returned as is.
    - earlier_defaults: Whether a table that a user wrote means the earlier values too.
    """
    name = form.get("use") if isinstance(form, Mapping) else None
    if not isinstance(name, str) or name not in unlearners:
        return form
    cls = unlearners.get(name)
    meant = (
        MEANT.get(cls.__name__, {}) if earlier_defaults else omitted_fields(cls, form)
    )
    return {**meant, **form}
