"""The single settings in which a sweep's cases differ, and their networks' numbers.

An axis may vary whole tables, such as protocols. Its dimensions are the entries that
differ, such as ``epsilon``. They are columns of frames and axes of figures.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Any

from dfl_unlearn._core.files.corruption_errors import reraise_as_corruption
from dfl_unlearn.reporting.results.sweep_cases import Case, shown
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.folder.topology_and_history import read_topology

PEERS, GAP = "peers", "spectral-gap"
_SIZE = "topology.n"
_WORDS = {"unlearning": "protocol", "forget": "request", "models": "fault"}
# These name other columns of the frames.
_TAKEN = {PEERS, "epsilon", "seed", "seeds", "runs", "mean", "spread", "gap", "metric"}


@dataclass(frozen=True, kw_only=True)
class Dimension:
    """One setting that varies.

    Attributes:
        name: A number's short column name; for other values the same as ``path``.
        path: Its dotted path in an experiment.
        axis: The axis that varies it; the same as ``path`` if that varies nothing else.
        title: Its name in figures.
        values: Its value by case name, for the cases that have it.
    """

    name: str
    path: str
    axis: str
    title: str
    values: Mapping[str, Any]

    @property
    def is_number(self) -> bool:
        """Whether all its values are numbers."""
        return all(type(value) in (int, float) for value in self.values.values())

    @property
    def is_of_protocol(self) -> bool:
        """Whether it is a setting of a protocol."""
        return self.path.startswith("unlearning")

    def value_in(self, cases: Iterable[str]) -> Any:
        """Return the value that cases share, the mean of a gap, or else None."""
        values = [self.values[case] for case in cases if case in self.values]
        if len(set(values)) == 1:
            return values[0]
        # Each seed draws its own random graph.
        return fmean(values) if values and self.name == GAP else None


def setting_dimensions(cases: Sequence[Case], axes: Sequence[str]) -> list[Dimension]:
    """Return the dimensions of all axes, in their order, without the network's size."""
    resolved = {case.name: _resolved_settings(case) for case in cases}
    dimensions = []
    for axis in axes:
        stated = {case.name: _stated_settings(case, axis) for case in cases}
        for path in dict.fromkeys(path for own in stated.values() for path in own):
            if path == _SIZE or (path != axis and path in axes):
                continue
            # A table leaves out its defaults, which the case's folder has.
            values = {
                case: own.get(path, resolved[case].get(path))
                for case, own in stated.items()
            }
            if len(set(values.values())) > 1:
                known = {case: x for case, x in values.items() if x is not None}
                word = _word(path, (resolved[case] | stated[case] for case in known))
                dimensions.append(
                    Dimension(name=word, path=path, axis=axis, title=word, values=known)
                )
    return list(_with_unique_names(dimensions))


def network_dimensions(cases: Sequence[Case]) -> list[Dimension]:
    """Return the number of peers, and the spectral gap of a fixed graph."""
    sizes, gaps, gaps_by_graph = {}, {}, {}
    for case in cases:
        if case.status != "done" or not (case.folder / "manifest.json").is_file():
            for axis in case.point:
                if size := _stated_settings(case, axis).get(_SIZE):
                    sizes[case.name] = size
            continue
        folder = RunFolder(case.folder)
        with reraise_as_corruption(folder.root):
            manifest = folder.read_json("manifest.json")
            topology = read_topology(folder, manifest)
            is_fixed = manifest["training"].get("schedule") is None
        sizes[case.name] = len(topology.members)
        if is_fixed:
            graph = topology.fingerprint()
            if graph not in gaps_by_graph:
                gaps_by_graph[graph] = float(topology.spectral_gap)
            gaps[case.name] = gaps_by_graph[graph]
    return [
        Dimension(name=PEERS, path=_SIZE, axis="topology", title=PEERS, values=sizes),
        Dimension(name=GAP, path=GAP, axis="", title="spectral gap", values=gaps),
    ]


def _stated_settings(case: Case, axis: str) -> dict[str, Any]:
    """Return the entries of a case's value on an axis, by path."""
    first_field = axis.split(",")[0].strip()
    entries = _entries(case.point[axis], first_field)
    return {axis if path == first_field else path: shown(x) for path, x in entries}


def _resolved_settings(case: Case) -> dict[str, Any]:
    """Return a complete case's settings by path, without lists, which may hold ids."""
    if case.status != "done":
        return {}
    with reraise_as_corruption(case.folder):
        config = RunFolder(case.folder).read_json("config.json")
        entries = (entry for key in config for entry in _entries(config[key], key))
        return {path: x for path, x in entries if not isinstance(x, list)}


def _entries(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Yield the innermost entries of nested tables; an object counts by its name."""
    if isinstance(value, list) and all(isinstance(item, Mapping) for item in value):
        value = dict(enumerate(value))
    if not isinstance(value, Mapping):
        yield path, value
        return
    table = dict(value)
    if table.get("use") == "object":
        table["use"] = table.pop("name", "")
    for key, item in table.items():
        yield from _entries(item, f"{path}.{key}")


def _word(path: str, settings: Iterable[Mapping[str, Any]]) -> str:
    """Return a setting's own name; ``settings`` are those of the cases that have it."""
    field = path.split(",")[0].strip()
    table, _, last = field.rpartition(".")
    if last == "p" and {one.get(f"{table}.use") for one in settings} == {
        "message-loss"
    }:
        return "loss-rate"
    keys = [key for key in field.split(".") if key != "use" and not key.isdecimal()]
    word = keys[-1] if keys else field
    return _WORDS.get(word, word).replace("_", "-")


def _with_unique_names(dimensions: Sequence[Dimension]) -> Iterator[Dimension]:
    """Put the section before an ambiguous name, as in ``training-epsilon``."""
    words = [dimension.name for dimension in dimensions]
    names = []
    for dimension, word in zip(dimensions, words, strict=True):
        section = dimension.path.partition(".")[0]
        is_ambiguous = word in _TAKEN or words.count(word) > 1
        names.append(f"{_WORDS.get(section, section)}-{word}" if is_ambiguous else word)
    for dimension, word, name in zip(dimensions, words, names, strict=True):
        unique = name if names.count(name) == 1 else dimension.path
        title = word if words.count(word) == 1 and word != PEERS else unique
        yield replace(
            dimension,
            name=unique if dimension.is_number else dimension.path,
            title=title.replace("-", " "),
        )
