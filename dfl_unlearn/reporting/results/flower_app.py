"""Results of a decentralized Flower app run, and their storage in a folder.

Reading a folder imports neither Flower nor the app.
"""

import csv
import io
import logging
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.atomic_write import writing
from dfl_unlearn._core.files.corruption_errors import reraise_as_corruption
from dfl_unlearn._core.files.filesystem import folder_entries
from dfl_unlearn._core.html import Number
from dfl_unlearn._core.peer_names import format_peer
from dfl_unlearn._core.roster import Position
from dfl_unlearn.errors import AppError, InputFileError, StoreCorruptError
from dfl_unlearn.evaluation.tables.metric_table import escape_formula
from dfl_unlearn.reporting.results.user_selection import TraceView
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.folder.run_io import open_or_create_run_folder
from dfl_unlearn.simulation.folder.topology_and_history import (
    read_topology,
    topology_entry,
    write_topology,
)
from dfl_unlearn.tracing.influence_trace import InfluenceTrace

if TYPE_CHECKING:
    from dfl_unlearn.flower.run_app_on_peers import AppNetwork

_LOG = logging.getLogger(__name__)

APP = "app.json"
_FORMAT = 1
_NUMBERS = "numbers.safetensors"
_COUNTS = ("num-examples", "partition-id")  # metrics that do not describe a model

Key = tuple[str, str, str]  # world, phase, metric


@dataclass(frozen=True)
class HopInfluence:
    """The peers at one hop distance from the source, and their final means."""

    hops: int
    peers: tuple[int, ...]
    norm: float
    share: float


@dataclass(frozen=True, kw_only=True, eq=False)
class AppView(TraceView):
    """Results of a decentralized Flower app run, for ``write_report`` and ``plot``.

    Attributes:
        name: The app's name.
        topology: The communication graph.
        seed: The run's seed.
        config: The app's run configuration.
        trace: One peer's influence: measured if it was forgotten, else estimated.
        metrics: The app's metrics, shape ``(T, N)``, NaN where none was reported. Keys
            are (``with`` or ``without`` the forgotten peer, ``train`` or ``evaluate``,
            metric name).
        notes: Caveats about this run.
        models: Arrays whose first axis is the peer, keyed by file stem. Empty for a
            view opened from a folder.

    Example:
        >>> from dfl_unlearn import AppView, write_report
        >>> def report_flower_run(folder):  # written by `dfl-unlearn flower`
        ...     view = AppView.open(folder)
        ...     return write_report(view, "report.html")
    """

    name: str
    seed: int
    config: Mapping[str, str] = field(repr=False)
    metrics: Mapping[Key, NDArray[np.float64]] = field(repr=False)
    notes: tuple[str, ...]
    models: Mapping[str, Mapping[str, NDArray[Any]]] = field(repr=False)

    @classmethod
    def of(
        cls, network: "AppNetwork", *, forget_peer: int | str | None = None
    ) -> "AppView":
        """Collect the results of ``run_app``.

        Args:
            network: The result of ``run_app``.
            forget_peer: Peer whose influence is measured by retraining without its
                data. None estimates the first peer's from the mixing weights.

        Returns:
            The view.
        """
        setup, topology = network.setup, network.topology
        metrics, invalid = _collect_metrics("with", network)
        models = {"arrays": network.stacked()}
        if forget_peer is None:
            first = min(set(range(topology.n)) - setup.absent)
            trace = network.influence(Position(first))
        else:
            other, trace = network.without(forget_peer)
            more, more_invalid = _collect_metrics("without", other)
            metrics, invalid = metrics | more, invalid + more_invalid
            models["arrays-without"] = other.stacked()
        return cls(
            name=setup.app.name,
            topology=topology,
            seed=int(setup.seed),
            config={key: str(value) for key, value in setup.app.config.items()},
            trace=trace,
            metrics=metrics,
            notes=(*invalid, *_run_caveats(network)),
            models=models,
        )

    @classmethod
    def open(cls, path: str | Path) -> "AppView":
        """Read the folder that ``save`` wrote."""
        folder = RunFolder(path)
        told, stored = folder.read_json(APP), folder.read_tensors(_NUMBERS)
        with reraise_as_corruption(folder.path(APP)):
            if told["format"] != _FORMAT:
                raise StoreCorruptError(
                    f"{folder.path(APP)}: format must be {_FORMAT}, got "
                    f"{validate.safe_repr(told['format'])}; read it with the version "
                    "that wrote it"
                )
            topology = read_topology(folder, {**told, "forgotten": []})
            norms = stored["influence"].numpy().reshape(told["rounds"], topology.n)
            keys = [(str(a), str(b), str(c)) for a, b, c in told["metrics"]]
            values = stored["metrics"].numpy().reshape(len(keys), *norms.shape)
            trace = InfluenceTrace(
                source=told["source"],
                mode="leave_out" if told["measured"] else "mixing_power",
                rounds=np.arange(1, len(norms) + 1),
                norms=norms,
                hops=topology.hops(told["source"]),
                vacuous=np.zeros(topology.n, np.bool_),
                labels=topology.labels,
            )
            return cls(
                name=str(told["name"]),
                topology=topology,
                seed=int(told["seed"]),
                config=dict(told["config"]),
                trace=trace,
                metrics=dict(zip(keys, values, strict=True)),
                notes=tuple(map(str, told["notes"])),
                models={},
            )

    def save(self, path: str | Path) -> Path:
        """Write models, metrics and influence to a new folder and return it."""
        path = Path(path)
        check_output_folder(path)
        with writing(path):
            path.mkdir(parents=True, exist_ok=True)
        folder, norms = open_or_create_run_folder(path), self.trace.norms
        values = np.reshape(list(self.metrics.values()), (-1, *norms.shape))
        told = {
            "format": _FORMAT,
            "name": self.name,
            "seed": self.seed,
            "config": dict(self.config),
            "rounds": len(norms),
            "source": self.trace.source,
            "measured": self.measured,
            "metrics": [list(key) for key in self.metrics],
            "notes": list(self.notes),
            "topology": topology_entry(self.topology),
        }
        with folder.locked():
            write_topology(folder, self.topology)
            for stem, arrays in self.models.items():
                folder.write_tensors(f"{stem}.safetensors", arrays)
            folder.write_tensors(_NUMBERS, {"influence": norms, "metrics": values})
            folder.write_text("metrics.csv", self._metrics_csv())
            folder.write_json(APP, told)  # last: marks the folder as complete
        return folder.root

    @property
    def measured(self) -> bool:
        """Whether the app was retrained without the source peer's data."""
        return self.trace.mode == "leave_out"

    @property
    def headline(self) -> str:
        """A short description of the peers, topology and rounds."""
        name, rounds = self.topology.name or "custom topology", len(self.trace.rounds)
        where = "and a server" if self.topology.server else f"without a server ({name})"
        return f"{self.topology.n} peers {where}, {rounds} round{'s' * (rounds != 1)}"

    def names(self, phase: str) -> list[str]:
        """Return the names of a phase's metrics that describe a model."""
        names = (key[2] for key in self.metrics if key[:2] == ("with", phase))
        return [name for name in names if name not in _COUNTS]

    def compared(self, phase: str, name: str) -> dict[str, NDArray[np.float64]]:
        """Return a metric ``(T, N)`` with and without the peer, at the other peers."""
        found = {
            k[0]: v.copy() for k, v in self.metrics.items() if k[1:] == (phase, name)
        }
        if self.measured:
            found["with"][:, self.source_peer] = np.nan
        return found

    def final_table(self) -> tuple[str, list[list[str]]]:
        """Return a caption and the table of last-round metrics, header first."""
        phase = "evaluate" if self.names("evaluate") else "train"
        who = self.called(self.source_peer)
        rows = [
            ["metric", *([f"with {who}", "without"] if self.measured else ["value"])]
        ]
        for name in self.names(phase):
            ends = [
                _format_mean_and_range(values[-1])
                for values in self.compared(phase, name).values()
            ]
            rows.append([name, *ends, "-"][: len(rows[0])])
        what = "evaluation" if phase == "evaluate" else "last training"
        where = "the other peers" if self.measured else "the peers"
        return f"The app's own {what} at {where}: mean (lowest to highest)", rows

    def by_hop(self) -> list[HopInfluence]:
        """Return the final influence by hop distance, nearest peers first."""
        hops, norms, shares = self.trace.hops, self.trace.norms, self.trace.shares()
        groups = (np.flatnonzero(hops == hop) for hop in range(hops.max() + 1))
        return [
            HopInfluence(
                hop, tuple(at.tolist()), norms[-1, at].mean(), shares[-1, at].mean()
            )
            for hop, at in enumerate(groups)
        ]

    def _metrics_csv(self) -> str:
        text = io.StringIO()
        writer = csv.writer(text, lineterminator="\n")
        writer.writerow(("world", "phase", "metric", "round", "peer", "value"))
        for key, values in self.metrics.items():
            writer.writerows(
                (*map(escape_formula, key), t + 1, peer, float(values[t, peer]))
                for t, peer in np.argwhere(~np.isnan(values)).tolist()
            )
        return text.getvalue()


def check_output_folder(path: Path, *, shared: bool = False) -> None:
    """Reject a folder that is not writable, or is non-empty and not ``shared``."""
    there = next(p for p in (path, *path.absolute().parents) if os.path.lexists(p))
    if not there.is_dir() or not os.access(there, os.R_OK | os.W_OK):
        got = f"no writable folder at {validate.strip_control_chars(str(there))}"
    elif shared or there != path:
        return
    elif path.is_symlink():
        got = "a symbolic link"
    elif any(file.name != "lock" for file in folder_entries(path)):
        got = "one with files"
    else:
        return
    raise InputFileError(
        f"{validate.safe_path(path)}: must be a "
        f"{'' if shared else 'new or empty '}folder, got {got}; choose another"
    )


def _format_mean_and_range(values: NDArray[np.float64]) -> str:
    known = values[~np.isnan(values)]
    if not len(known):
        return "-"
    mean = sum(known.tolist()) / len(known)  # NumPy warns of opposite infinities
    return Number(f"{mean:.3g} ({known.min():.3g} to {known.max():.3g})", mean)


def _collect_metrics(
    world: str, network: "AppNetwork"
) -> tuple[dict[Key, NDArray[np.float64]], list[str]]:
    """Return all metrics, with a final evaluation at each peer, and notes."""
    n, last = network.topology.n, network.evaluated[-1]
    if len(last) < n - len(network.setup.absent):
        try:
            last = network.own() | last
        except AppError as error:  # the server never requested it, so the run is valid
            _LOG.warning("could not run a final evaluation at every peer: %s", error)
    phases: Mapping[str, Sequence[Mapping[int, Mapping[str, float]]]] = {
        "evaluate": [*network.evaluated[:-1], last],
        "train": network.trained,
    }
    found: dict[Key, NDArray[np.float64]] = {}
    invalid: dict[tuple[str, str], list[tuple[int, int]]] = {}
    for phase, rounds in phases.items():
        for t, told in enumerate(rounds):
            for peer in sorted(told):
                for name, value in told[peer].items():
                    if (world, phase, name) not in found:
                        found[world, phase, name] = np.full((len(rounds), n), np.nan)
                    found[world, phase, name][t, peer] = value
                    if not np.isfinite(float(value)):
                        invalid.setdefault((phase, name), []).append((t + 1, peer))
    notes = []
    for (phase, name), places in invalid.items():
        peers = sorted({peer for _, peer in places})
        who = [format_peer(network.topology.labels, peer) for peer in peers[:10]]
        notes.append(
            f"The {phase} metric {validate.safe_repr(name)} was NaN or infinite at "
            f"{', '.join(who)}{', ...' * (len(peers) > 10)}"
            f"{' in the retraining' * (world == 'without')}, first in round "
            f"{places[0][0]} and last in round {places[-1][0]}. Means leave out a peer "
            "that reports NaN."
        )
    return found, notes


def _run_caveats(network: "AppNetwork") -> Iterator[str]:
    setup, topology = network.setup, network.topology
    if not network.info["repeatable"]:
        yield (
            "The app gave two different replies to the same message. Runs are not "
            "reproducible, and the measured influence includes random variation."
        )
    if setup.absent:
        yield f"Peers without data: {', '.join(map(str, sorted(setup.absent)))}."
    if setup.schedule is not topology:
        yield (
            "The topology changed every round. Hops refer to the graph that is "
            "drawn, which messages need not have followed."
        )
    if topology.server:
        return
    if min(map(len, network.trained)) < topology.n - len(setup.absent):
        yield (
            "In some rounds not all peers trained. The others relayed their models, "
            "and the server's own evaluation covers only those that trained."
        )
    rounds = network.trained
    sizes = [one.get("num-examples", 0) for told in rounds for one in told.values()]
    if sizes and max(sizes) > 1.1 * min(sizes):
        yield (
            f"Peers report {min(sizes):g} to {max(sizes):g} examples. Gossip weights "
            "all peers equally, whereas FedAvg weights them by their number of "
            "examples."
        )
