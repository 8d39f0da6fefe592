"""Storage of a run's topology, training record and history."""

from collections.abc import Mapping
from hashlib import sha256
from typing import Any

import networkx as nx
import numpy as np
import scipy.sparse as sp
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.arrays import raw_bytes
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn._core.files.atomic_write import together
from dfl_unlearn._core.files.corruption_errors import reraise_as_corruption
from dfl_unlearn._core.settings_serialization import stored_fields
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.record.plan import RecordPlan
from dfl_unlearn.engine.record.training_record import (
    DeferredResidual,
    Dynamics,
    TrainingRecord,
)
from dfl_unlearn.engine.rounds.evaluation_and_run_digest import (
    History,
    history_to_rows,
    is_evaluation_due,
    rows_to_history,
)
from dfl_unlearn.errors import StoreCorruptError
from dfl_unlearn.migrations.opened.node_attributes import attributes_in_graphml
from dfl_unlearn.simulation.folder.config_and_request_json import request_from_dict
from dfl_unlearn.simulation.folder.manifest_entries import JOINS
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.training.resumable_state import widened
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.peer_departure import without_peer

ROUND = "record/round-{:06d}.safetensors"
JOIN_WEIGHTS = "joins/peer-{}-weights-{}.safetensors"
_WEIGHTS = "weights.safetensors"


def topology_entry(topology: Topology) -> dict[str, Any]:
    """Return the manifest entry of a topology."""
    places = topology.positions
    return {
        "name": topology.name,
        "stochastic": topology.stochastic,
        "directed": topology.directed,
        "edges": topology.edges.tolist(),
        "labels": list(topology.labels),
        "fingerprint": topology.fingerprint(),
        "attributes": _node_attributes(topology),
        **({"left": list(topology.left)} if topology.left else {}),
        **({"server": True} if topology.server else {}),
        **({} if places is None else {"positions": places.tolist()}),
    }


def _node_attributes(topology: Topology) -> dict[str, dict[str, Any]]:
    """Return the values of each attribute by peer; None and NaN count as missing.

    An attribute is stored only if all its values are texts, numbers or tuples of them.
    Lists, arrays and other objects may hold samples, which an erasure would not find.
    """
    found: dict[str, dict[str, Any]] = {}
    for peer, attributes in topology.graph.nodes.items():
        for name, value in attributes.items():
            is_nan = isinstance(value, float | np.floating) and np.isnan(value)
            if isinstance(name, str) and value is not None and not is_nan:
                found.setdefault(name, {})[str(peer)] = _plain(value)
    return {
        name: values
        for name, values in found.items()
        if name != "pos" and None not in values.values()  # ``positions`` has that one
    }


def _plain(value: object) -> Any:
    """Return a text, a finite number or a tuple of them for JSON; otherwise None."""
    if isinstance(value, tuple):
        parts = [_plain(part) for part in value]
        return None if None in parts else parts
    value = value.item() if isinstance(value, np.generic) else value
    is_finite = isinstance(value, float) and np.isfinite(value)
    return value if is_finite or isinstance(value, str | int) else None


def _as_tuples(value: Any) -> Any:
    return tuple(map(_as_tuples, value)) if isinstance(value, list) else value


def write_topology(folder: RunFolder, topology: Topology) -> None:
    """Write the graph as GraphML, for inspection, and the mixing matrix as CSR."""
    from dfl_unlearn.topology.load_and_save import save_graph

    with together():
        save_graph(topology, folder.path("topology.graphml"), strict=False)
        folder.write_tensors(_WEIGHTS, mixing_matrix_tensors(topology))


def mixing_matrix_tensors(topology: Topology) -> dict[str, NDArray[Any]]:
    """Return the mixing matrix as the arrays of its CSR form."""
    weights = topology.weights
    return {
        "indptr": weights.indptr.astype(np.int64),
        "indices": weights.indices.astype(np.int64),
        "values": weights.data.astype(np.float64),
    }


def read_topology(folder: RunFolder, manifest: Mapping[str, Any]) -> Topology:
    """Rebuild the present topology: with joined peers, and without departed ones."""
    known, rel = manifest["topology"], _WEIGHTS
    if joins := manifest.get(JOINS):
        known = joins[-1]["after"]
        rel = JOIN_WEIGHTS.format(len(known["labels"]) - 1, "after")
    topology = topology_from_entry(folder, known, rel)
    for past in manifest["forgotten"]:
        request = request_from_dict(past)
        if request.leaves and not (joins and request.requester in topology.left):
            topology = without_peer(topology, request.requester)
    return topology


def topology_from_entry(
    folder: RunFolder, known: Mapping[str, Any], rel: str
) -> Topology:
    """Rebuild a topology from its manifest entry and the mixing matrix at ``rel``."""
    parts = folder.read_tensors(rel)
    n = len(known["labels"])
    columns = (parts[name].numpy() for name in ("values", "indices", "indptr"))
    try:
        weights = sp.csr_array(tuple(columns), shape=(n, n))
        # Unchecked, out-of-range indices would cause out-of-bounds writes.
        weights.check_format(full_check=True)
    except ValueError as error:
        raise StoreCorruptError(
            f"{folder.root}/{rel}: must hold a sparse matrix of {n} x "
            f"{n}, got one whose {error}; the file was changed"
        ) from error
    graph = nx.DiGraph() if known["directed"] else nx.Graph()
    graph.add_nodes_from(range(n))
    graph.add_edges_from((i, j) for i, j in known["edges"])
    stored = known.get("attributes")
    for name, values in (
        attributes_in_graphml(folder) if stored is None else stored
    ).items():
        by_peer = {int(peer): _as_tuples(x) for peer, x in values.items()}
        nx.set_node_attributes(graph, by_peer, name)
    topology = Topology(
        graph=graph,
        weights=weights,
        name=known["name"],
        labels=tuple(known["labels"]),
        stochastic=known["stochastic"],
        left=tuple(known.get("left", ())),
        server=known.get("server") is True,
    )
    if topology.fingerprint() != known["fingerprint"]:
        raise StoreCorruptError(
            f"{folder.root}/{rel}: topology must have the fingerprint "
            f"{known['fingerprint'][:16]}..., got {topology.fingerprint()[:16]}...; "
            "the file was changed"
        )
    if "positions" in known:
        topology = topology.with_positions(known["positions"])
    return topology


def training_record_entry(record: TrainingRecord) -> dict[str, Any]:
    """Return the manifest entry of a training record."""
    dynamics, residual = stored_fields(record.dynamics), record.training_residual
    measured = {} if isinstance(residual, DeferredResidual) else residual
    return {
        "parts": sorted(record.plan.parts),
        "every": record.plan.every,
        "memory_budget": record.plan.memory_budget,
        "checkpoints": sorted(record.checkpoints),
        "training_residual": {str(t): value for t, value in measured.items()},
        "common_initial": record.initial is not None and record.initial.stride(0) == 0,
        "dynamics": {
            **dynamics,
            "local_steps": dynamics["local_steps"].tolist(),
            "scale": dynamics["scale"].tolist(),
            "smoothness": None
            if record.dynamics.smoothness is None
            else stored_fields(record.dynamics.smoothness),
        },
        "digest": _record_digest(record),
    }


def _record_digest(record: TrainingRecord) -> str:
    """Return the SHA-256 of a record's arrays, on which certificates depend."""
    initial = record.initial
    if initial is not None and initial.stride(0) == 0:
        initial = initial[:1]
    states = sorted(record.checkpoints.items())
    arrays = [record.step_sizes, record.gradient_norms, initial]
    found = sha256()
    for value in (*arrays, *(params for _, params in states)):
        if value is not None:
            array = np.ascontiguousarray(value)
            found.update(f"|{array.dtype}{array.shape}|".encode())
            found.update(raw_bytes(array))
    return found.hexdigest()


def write_training_record(folder: RunFolder, record: TrainingRecord) -> dict[str, Any]:
    """Write a record's plan, norms and snapshots; return its manifest entry."""
    entry = training_record_entry(record)
    folder.write_json("record/plan.json", {"format": 1, **entry})
    arrays: dict[str, Any] = {"step_sizes": record.step_sizes}
    if record.gradient_norms is not None:
        arrays["gradient_norms"] = record.gradient_norms
    folder.write_tensors("record/norms.safetensors", arrays)
    if record.initial is not None:
        common = record.initial.stride(0) == 0
        rows = record.initial[:1] if common else record.initial
        folder.write_tensors(ROUND.format(0), {"params": rows.contiguous()})
    for t, params in record.checkpoints.items():
        folder.write_tensors(ROUND.format(t), {"params": params})
    return entry


def read_training_record(
    folder: RunFolder, known: Mapping[str, Any] | None
) -> TrainingRecord | None:
    """Read the training record, or return None if none was stored.

    ``known`` is its manifest entry, which may lack a ``digest``.
    """
    if known is None:
        return None

    arrays = folder.read_tensors("record/norms.safetensors")
    dynamics = dict(known["dynamics"])
    smoothness = dynamics["smoothness"]
    n = len(dynamics["scale"])
    initial = None
    if "initial_state" in known["parts"]:
        initial = folder.read_tensors(ROUND.format(0))["params"]
        if known["common_initial"]:
            initial = initial.expand(n, -1)
    norms = arrays.get("gradient_norms")
    record = TrainingRecord(
        plan=RecordPlan(
            parts=frozenset(known["parts"]),
            every=known["every"],
            memory_budget=known["memory_budget"],
        ),
        dynamics=Dynamics(
            **{
                **dynamics,
                "local_steps": np.array(dynamics["local_steps"]),
                "scale": np.array(dynamics["scale"]),
                "smoothness": None if smoothness is None else Assumption(**smoothness),
            }
        ),
        step_sizes=arrays["step_sizes"].numpy(),
        initial=initial,
        checkpoints={
            t: folder.read_tensors(ROUND.format(t))["params"]
            for t in known["checkpoints"]
        },
        gradient_norms=None if norms is None else norms.numpy(),
        training_residual={
            int(t): value for t, value in known.get("training_residual", {}).items()
        },
    )
    digest = _record_digest(record)
    if known.get("digest", digest) != digest:
        raise StoreCorruptError(
            f"{folder.root}/record: arrays must have the digest "
            f"{validate.safe_repr(known['digest'])[:20]}, got {digest[:16]}...; a file "
            "was changed, train the run again"
        )
    return record


def round_metrics_record(
    done: int,
    loss: NDArray[np.float64],
    accuracy: NDArray[np.float64],
    consensus: float,
    seconds: float,
    simulated: float,
) -> dict[str, Any]:
    """Return the metrics after ``done`` rounds as a record of ``results.jsonl``."""
    return {
        "type": "round",
        "round": int(done),
        "loss": [None if np.isnan(a) else a for a in loss.tolist()],
        "accuracy": [None if np.isnan(a) else a for a in accuracy.tolist()],
        "consensus": float(consensus),
        "seconds": float(seconds),
        **({} if np.isnan(simulated) else {"simulated_seconds": float(simulated)}),
    }


def append_round_metrics(
    folder: RunFolder, history: History, *, again: bool = False
) -> None:
    """Append the rounds that ``results.jsonl`` lacks, or with ``again`` all of them."""
    known = {r["round"] for r in folder.records() if r.get("type") == "round"}
    new = [
        round_metrics_record(*row)
        for row in history_to_rows(history)
        if again or row[0] not in known
    ]
    if new:
        folder.append(*new)


def read_round_metrics(
    folder: RunFolder, config: SimulationConfig, peers: int = 0
) -> History | None:
    """Read the metrics of a run's evaluated rounds, or None if there are none.

    ``config`` selects the rounds, which excludes the former last round of a run that
    has been extended since. Rounds before a join are widened to ``peers`` columns.
    """
    with reraise_as_corruption(f"{folder.root}/results.jsonl"):
        rows = {
            int(r["round"]): r
            for r in folder.records()
            if r["type"] == "round" and is_evaluation_due(int(r["round"]), config)
        }
        if not rows:
            return None
        history = rows_to_history(
            [
                (
                    done,
                    widened(np.array(r["loss"], dtype=np.float64), peers),
                    widened(np.array(r["accuracy"], dtype=np.float64), peers),
                    float(r["consensus"]),
                    float(r["seconds"]),
                    float(r.get("simulated_seconds", np.nan)),
                )
                for done, r in rows.items()
            ]
        )
        if history.loss.ndim != 2 or history.loss.shape != history.accuracy.shape:
            raise StoreCorruptError(
                f"{folder.root}/results.jsonl: each round must have one loss and one "
                "accuracy per peer, got other lengths; train the run again"
            )
    return history
