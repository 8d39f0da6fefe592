"""Strict conversion of parsed configuration tables into frozen dataclasses.

Every scalar is validated by pydantic's ``TypeAdapter`` in strict mode, so nothing is
coerced silently. Unknown keys are rejected. All errors in a file are reported together,
each with its key path.

The key ``use`` names a registered component, and the other keys of its table are its
fields. TOML has no null, so the string ``"none"`` means None where a field allows it.

A nested table changes only the keys that it has. The others keep their values in the
default of the enclosing field, which may differ from the defaults of the nested class.
If ``use`` names another component than that default, the component's defaults apply.
"""

import dataclasses
import difflib
import inspect
import json
import math
import types
import typing
from collections.abc import Container, Iterator, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, Literal, Union

from dfl_unlearn._core import validate
from dfl_unlearn._core.signatures import evaluated_signature, field_types
from dfl_unlearn._core.tuning_record import TUNED_ON, TuningRecord, with_tuning
from dfl_unlearn.errors import ConfigError, DflUnlearnError
from dfl_unlearn.registry import Registry

MAX_ERRORS = 20


@dataclasses.dataclass(frozen=True, kw_only=True)
class Setting:
    """A setting's type and default (``inspect.Parameter.empty`` if required)."""

    annotation: Any
    default: Any

    @property
    def required(self) -> bool:
        """Whether it has no default."""
        return self.default is inspect.Parameter.empty


def declared_settings(entry: Any, *, positional: bool = True) -> dict[str, Setting]:
    """Return the fields of a dataclass or the keyword arguments of a function.

    ``positional=False`` omits a function's arguments before ``*``, for cases where the
    package supplies them.
    """
    return {
        name: setting if made is None else Setting(annotation=setting, default=made())
        for name, setting, made in _inspect_settings(entry, positional)
    }


@lru_cache(maxsize=512)
def _inspect_settings(entry: Any, positional: bool) -> list[tuple[str, Any, Any]]:
    """Return ``(name, Setting, None)`` or ``(name, type, factory)`` for each field."""
    empty, missing = inspect.Parameter.empty, dataclasses.MISSING
    found: list[tuple[str, Any, Any]] = []
    if dataclasses.is_dataclass(entry):
        hints = field_types(entry)
        for f in dataclasses.fields(entry):
            if f.init and f.default_factory is not missing:
                found.append((f.name, hints[f.name], f.default_factory))
            elif f.init:
                default = empty if f.default is missing else f.default
                setting = Setting(annotation=hints[f.name], default=default)
                found.append((f.name, setting, None))
        return found
    for name, p in evaluated_signature(entry).parameters.items():
        if p.kind is p.KEYWORD_ONLY or (
            positional and p.kind is p.POSITIONAL_OR_KEYWORD
        ):
            kind = Any if p.annotation is empty else p.annotation
            found.append((name, Setting(annotation=kind, default=p.default), None))
    return found


def parse_dataclass_strict[T](
    cls: type[T],
    mapping: Mapping[str, Any],
    where: str,
    *,
    registries: Mapping[Any, Registry[Any]] | None = None,
    forms: Mapping[Any, Any] | None = None,
    path: str = "",
    default: T | None = None,
) -> T:
    """Build a frozen dataclass from plain tables, with strict validation.

    Args:
        cls: The dataclass, or a type listed in ``registries``.
        mapping: Tables, lists and scalars, e.g. from ``read_config_file``.
        where: File name that prefixes every error; may be empty.
        registries: Registry for each annotated type. If the entry is a class, the table
            gives its fields. If it is a function, the annotated type is a dataclass
            with the fields ``use`` and ``fields`` (and possibly others); a class
            attribute ``positional = True`` also lets the file set the function's
            arguments before ``*``. Entries with ``in_files = False`` are rejected.
        forms: For each annotated type, the dataclass that its table is parsed into.
            That dataclass's ``build()`` method returns the value.
        path: Key path of ``mapping`` inside the file.
        default: Supplies the fields that ``mapping`` omits; None uses the class's.

    Returns:
        The instance, with all defaults filled in.

    Raises:
        ConfigError: Listing up to 20 errors, one per line.
    """
    reader = _TableParser(registries or {}, forms or {})
    built = reader.value(cls, mapping, path, default)
    if reader.errors:
        prefix = f"{validate.strip_control_chars(where)}: " if where else ""
        lines = [f"{prefix}{error}" for error in reader.errors[:MAX_ERRORS]]
        more = len(reader.errors) - MAX_ERRORS
        if more > 0:
            lines.append(f"{prefix}{more} more errors are not shown")
        raise ConfigError("\n".join(lines))
    return typing.cast(T, built)


class _TableParser:
    """Traverses annotations and tables in parallel and collects the errors."""

    def __init__(
        self, registries: Mapping[Any, Registry[Any]], forms: Mapping[Any, Any]
    ) -> None:
        self.registries = registries
        self.forms = forms
        self.errors: list[str] = []

    def value(self, annotation: Any, value: Any, path: str, default: Any = None) -> Any:
        """Parse a value; a table is merged into the ``default`` of its field."""
        members = _union_members(annotation)
        if type(None) in members and value in (None, "none"):
            return None
        if isinstance(value, dict):
            for member in members:
                kind = self._type_of(default) if member is Any else member
                if _takes_table(kind, self.registries):
                    return self._parse_table(kind, value, path, default)
        elif isinstance(value, list):
            for member in members:
                untyped = member is Any and self._type_of(default) is Any
                if untyped or typing.get_origin(member) in _SEQUENCES:
                    return self._parse_sequence(member, value, path)
        elif Path in members and isinstance(value, str):
            return Path(value)
        else:
            # Lists are read element by element; pydantic cannot build all of them.
            single = [m for m in members if _is_scalar_type(m, self.registries)]
            if single:
                kind = Union[tuple(single)]  # noqa: UP007
                return self._parse_scalar(annotation, kind, value, path)
        return self._record_error(
            path, f"expected {_describe_type(annotation)}, got {_describe_value(value)}"
        )

    def _type_of(self, default: Any) -> Any:
        """Return the type that a field annotated ``Any`` has by its default."""
        if not dataclasses.is_dataclass(default):
            return Any
        found = (kind for kind, known in self.registries.items() if known.find(default))
        return next(found, type(default))

    def _record_error(self, path: str, message: str) -> None:
        self.errors.append(f"{path}: {message}" if path else message)

    def _parse_scalar(self, annotation: Any, single: Any, value: Any, path: str) -> Any:
        from pydantic import ValidationError

        if isinstance(value, float) and not math.isfinite(value):
            return self._record_error(path, f"must be finite, got {value}")
        try:
            read = _type_adapter(single).validate_python(value)
        except ValidationError:
            verb = "must be" if _is_literal_type(annotation) else "expected"
            return self._record_error(
                path,
                f"{verb} {_describe_type(annotation)}, got {_describe_value(value)}",
            )
        if isinstance(read, float) and not math.isfinite(read):
            return self._record_error(
                path, f"must be finite, got {_describe_value(value)}"
            )
        return read

    def _parse_sequence(self, annotation: Any, values: list[Any], path: str) -> Any:
        origin, args = typing.get_origin(annotation), typing.get_args(annotation)
        fixed = origin is tuple and Ellipsis not in args
        if fixed and len(values) != len(args):
            return self._record_error(
                path, f"expected {len(args)} values, got a list of {len(values)}"
            )
        kinds = args if fixed else [args[0] if args else Any] * len(values)
        read = [
            self.value(kind, value, f"{path}.{i}")
            for i, (kind, value) in enumerate(zip(kinds, values, strict=True))
        ]
        container = {frozenset: frozenset, list: list, set: set}.get(origin, tuple)
        try:
            return container(read)
        except TypeError:  # unhashable elements of a set: reported already
            return None

    def _parse_table(
        self, annotation: Any, table: dict[str, Any], path: str, default: Any
    ) -> Any:
        if typing.get_origin(annotation) in _MAPPINGS:
            kind = (*typing.get_args(annotation), Any, Any)[1]
            return {
                k: self.value(kind, v, _join_key_path(path, k))
                for k, v in table.items()
            }
        if annotation in self.registries:
            return self._parse_registry_entry(annotation, table, path, default)
        form = self.forms.get(annotation, annotation)
        built = self._parse_dataclass(form, table, path, default)
        if annotation in self.forms and built is not None:
            return self._instantiate(
                built.build, {}, path, names=declared_settings(form)
            )
        return built

    def _parse_registry_entry(
        self, annotation: Any, table: dict[str, Any], path: str, default: Any
    ) -> Any:
        registry = self.registries[annotation]
        usual = default if isinstance(default, str) else registry.find(default)
        name = table.get("use", usual or _default_entry_name(annotation))
        at = _join_key_path(path, "use")
        if not isinstance(name, str):
            known = ", ".join(registry.names())
            got = f"got {_describe_value(name)}" if "use" in table else "is missing"
            return self._record_error(at, f"must be the name of one of {known}; {got}")
        if (preset := registry.preset(name)) is not None:
            name = usual = registry.name_of(preset)
            default = preset
        if name not in registry:
            return self._record_error(
                at,
                f"{validate.safe_repr(name)} is not registered. "
                + (registry.elsewhere(name) or _suggest_name(name, registry.names())),
            )
        entry = registry.get(name)
        if not getattr(entry, "in_files", True):
            return self._record_error(
                at,
                f"{name} takes Python objects and cannot be set in a file; use Python",
            )
        rest = {key: value for key, value in table.items() if key != "use"}
        if inspect.isclass(entry):
            record = None
            if TUNED_ON in rest and hasattr(entry, "unlearn"):
                at = _join_key_path(path, TUNED_ON)
                record = self.value(TuningRecord, rest.pop(TUNED_ON), at)
            built = self._parse_dataclass(
                entry, rest, path, default if name == usual else None
            )
            return built if None in (built, record) else with_tuning(built, record)
        own = (
            declared_settings(annotation)
            if dataclasses.is_dataclass(annotation)
            else {}
        )
        own = {key: s for key, s in own.items() if key not in ("use", "fields")}
        positional = getattr(annotation, "positional", False)
        theirs = declared_settings(entry, positional=positional)
        theirs = {key: s for key, s in theirs.items() if key not in own}
        before = len(self.errors)
        read = self._parse_fields(entry, {**theirs, **own}, rest, path)
        if len(self.errors) > before:
            return None
        fields = {key: value for key, value in read.items() if key in theirs}
        mine = {key: value for key, value in read.items() if key in own}
        return self._instantiate(
            annotation, {"use": name, "fields": fields, **mine}, path
        )

    def _parse_dataclass(
        self, cls: Any, table: dict[str, Any], path: str, default: Any
    ) -> Any:
        settings = declared_settings(cls)
        if isinstance(default, cls) and dataclasses.is_dataclass(cls):
            settings = {
                key: dataclasses.replace(setting, default=getattr(default, key))
                for key, setting in settings.items()
            }
        before = len(self.errors)
        read = self._parse_fields(cls, settings, table, path)
        return (
            self._instantiate(cls, read, path) if len(self.errors) == before else None
        )

    def _parse_fields(
        self, entry: Any, settings: dict[str, Setting], table: dict[str, Any], path: str
    ) -> dict[str, Any]:
        def readable(key: str) -> bool:
            return _can_be_set_in_file(settings[key].annotation, self.registries)

        known = {key for key in table if key in settings and readable(key)}
        for key in table:
            if key not in known:
                names = tuple(filter(readable, settings))
                hint = _suggest_name(key, names)
                self._record_error(_join_key_path(path, key), "unknown key. " + hint)
        read = {}
        for key, setting in settings.items():
            if key in known:
                at = _join_key_path(path, key)
                read[key] = self.value(
                    setting.annotation, table[key], at, setting.default
                )
            elif setting.required:
                needed = _describe_type(setting.annotation)
                self._record_error(
                    _join_key_path(path, key),
                    f"is missing; give {_with_article(needed)}",
                )
            else:
                read[key] = setting.default
        return read

    def _instantiate(
        self, cls: Any, fields: dict[str, Any], path: str, names: Container[str] = ()
    ) -> Any:
        huge = list(_oversized_integers(fields))
        try:
            built = cls(**fields)
        except DflUnlearnError as error:
            text = str(error)
            at, colon, message = text.partition(": ")
            if colon and at.split(".")[0] in (names or fields):
                return self._record_error(_join_key_path(path, at), message)
            return self._record_error(path, text)
        except OverflowError:
            if not huge:
                raise
            built = None
        for key, value in huge:  # not caught by the field's own range check
            got = validate.safe_repr(value)
            self._record_error(
                _join_key_path(path, key),
                f"must be below 2**64 in magnitude, got {got}",
            )
        return None if huge else built


def _oversized_integers(fields: Mapping[str, Any]) -> Iterator[tuple[str, int]]:
    """Yield the integers of magnitude 2**64 or more, including nested ones."""
    for key, value in fields.items():
        if isinstance(value, int):
            if abs(value) >= 2**64:
                yield key, value
        elif isinstance(value, Mapping):
            yield from _oversized_integers(value)
        elif isinstance(value, tuple | list | set | frozenset):
            yield from _oversized_integers(
                {f"{key}.{i}": each for i, each in enumerate(value)}
            )


_SEQUENCES = (tuple, list, frozenset, set, Sequence)
_MAPPINGS = (dict, Mapping)


@lru_cache(maxsize=512)
def _type_adapter(annotation: Any) -> Any:
    from pydantic import ConfigDict, TypeAdapter

    config = ConfigDict(strict=True, arbitrary_types_allowed=True)
    return TypeAdapter(annotation, config=config)


def _union_members(annotation: Any) -> tuple[Any, ...]:
    if typing.get_origin(annotation) in (Union, types.UnionType):
        return typing.get_args(annotation)
    return (annotation,)


def _takes_table(annotation: Any, registries: Mapping[Any, Registry[Any]]) -> bool:
    return (
        annotation in registries
        or dataclasses.is_dataclass(annotation)
        or typing.get_origin(annotation) in _MAPPINGS
    )


def _is_scalar_type(annotation: Any, registries: Mapping[Any, Registry[Any]]) -> bool:
    """Return whether a file specifies this type as a single scalar."""
    kind = typing.get_origin(annotation) or annotation
    return not (
        annotation is type(None)
        or getattr(
            kind, "_is_protocol", False
        )  # a Protocol is an object, registered or not
        or typing.get_origin(annotation) in _SEQUENCES
        or _takes_table(annotation, registries)
    )


def _can_be_set_in_file(
    annotation: Any, registries: Mapping[Any, Registry[Any]]
) -> bool:
    """Return whether a value of this type can be specified in a file."""
    return any(
        member in _WORDS
        or typing.get_origin(member) in (Literal, *_SEQUENCES)
        or _takes_table(member, registries)
        for member in _union_members(annotation)
        if member is not type(None)
    )


def _default_entry_name(annotation: Any) -> Any:
    if not dataclasses.is_dataclass(annotation):
        return None
    found = declared_settings(annotation).get("use")
    return None if found is None or found.required else found.default


def _is_literal_type(annotation: Any) -> bool:
    return all(
        member is type(None) or typing.get_origin(member) is Literal
        for member in _union_members(annotation)
    )


_WORDS = {
    int: "integer",
    float: "number",
    bool: "true or false",
    str: "string",
    Path: "string",
    type(None): '"none"',
    Any: "value",
}


def _describe_type(annotation: Any) -> str:
    """Describe in words the values that an annotation allows."""
    words = []
    for member in _union_members(annotation):
        origin, args = typing.get_origin(member), typing.get_args(member)
        if origin is Literal:
            text = [json.dumps(a) if isinstance(a, str) else str(a) for a in args]
            words.append(text[0] if len(text) == 1 else "one of " + ", ".join(text))
        elif origin in _SEQUENCES:
            inner = f" of {_describe_type(args[0])}" if args else ""
            words.append(f"list{inner}")
        elif member in _WORDS:
            words.append(_WORDS[member])
        else:
            words.append("table")
    return " or ".join(dict.fromkeys(words))


def _describe_value(value: Any) -> str:
    """Format a value with its type, using the type names of configuration files."""
    if value is None:
        return "null"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, dict):
        return "a table"
    if isinstance(value, list):
        return "a list"
    if isinstance(value, str):
        text = json.dumps(validate.strip_control_chars(value), ensure_ascii=False)
        return "string " + (text if len(text) <= 200 else text[:197] + "...")
    if isinstance(value, int):
        return f"integer {validate.safe_repr(value)}"
    if isinstance(value, float):
        return f"number {value}"
    return f"date or time {value}"


def _suggest_name(name: str, known: Sequence[str]) -> str:
    near = [each for each in known if each.startswith(f"{name}-")]
    near = near or difflib.get_close_matches(name, known, n=1)
    if near:
        return f"Did you mean {near[0]!r}?"
    listed = [each for each in known if not each.startswith("_")]
    return f"Known: {', '.join(listed) or 'none'}"


def _with_article(words: str) -> str:
    if words.startswith(('"', "one of")):
        return words
    return f"{'an' if words[0] in 'aeiou' else 'a'} {words}"


def _join_key_path(path: str, key: str) -> str:
    key = validate.strip_control_chars(key)[:200]
    return f"{path}.{key}" if path else key
