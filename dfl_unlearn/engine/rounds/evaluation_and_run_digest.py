"""Evaluation during training, and the digest that identifies a run's results."""

import hashlib
import platform
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any, NamedTuple

import networkx as nx
import numpy as np
import scipy
import torch
from numpy.typing import NDArray
from torch import Tensor

import dfl_unlearn
from dfl_unlearn._core import validate
from dfl_unlearn._core.arrays import raw_bytes
from dfl_unlearn._core.roster import as_key
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.subsampled_test_set import Rows, subsample_test_set
from dfl_unlearn.data.target_units import error_unit
from dfl_unlearn.engine.backend_inputs import EngineSetup
from dfl_unlearn.engine.blas_threads import blas_report
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.kernels.compiler import IN_C, compiler_version
from dfl_unlearn.engine.kernels.selection import (
    describe_precision,
    requested_or_default_kernel,
)
from dfl_unlearn.engine.rounds.local_training import peers_per_chunk
from dfl_unlearn.engine.scoring.curve_test_subset import CURVE
from dfl_unlearn.engine.scoring.per_sample_scores import mean_scores, remember_accuracy
from dfl_unlearn.engine.scoring.sampled_estimate import (
    ESTIMATED,
    estimated_consensus_distance,
    estimated_scores,
)
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.models.flat import FlatModel

if TYPE_CHECKING:
    import pandas as pd

# round, loss, accuracy, consensus, seconds, simulated seconds (NaN if unknown)
Evaluated = tuple[int, NDArray[np.float64], NDArray[np.float64], float, float, float]


class Scored(NamedTuple):
    """What a run tells its history about the numbers in it.

    Attributes:
        score: ``TrainedRun.score``.
        names: The peers' names; () for their positions.
        joined: For each peer that joined, the rounds that were completed by then.
        left: The same for each peer that left.
    """

    score: str = "accuracy"
    names: Sequence[str] = ()
    joined: Mapping[int, int] = {}
    left: Mapping[int, int] = {}


@dataclass(frozen=True, kw_only=True)
class History:
    """Training metrics, recorded at the evaluated rounds only.

    After a peer has left, its column holds the mean of the remaining peers.

    Attributes:
        rounds: Rounds completed, shape ``(E,)``.
        loss: Batch loss of every peer's last round, shape ``(E, N)``.
        accuracy: Test accuracy of every peer (a fraction; the negative mean squared
            error for regression), shape ``(E, N)``. By default, all rounds but the
            last use the subset ``TrainedRun.curve_test_set``; in large networks the
            last uses a subset too. See ``SimulationConfig.evaluate_rows``.
        consensus: Mean squared distance to the average, shape ``(E,)``.
        seconds: Elapsed training time, shape ``(E,)``; not part of the digest.
        simulated_seconds: Simulated time at which the last peer finished (see
            ``engine.messages.simulated_time``), shape ``(E,)``; not part of the digest.
            None if a run's folder lacks it.
    """

    rounds: NDArray[np.int64]
    loss: NDArray[np.float64]
    accuracy: NDArray[np.float64]
    consensus: NDArray[np.float64]
    seconds: NDArray[np.float64]
    simulated_seconds: NDArray[np.float64] | None = None

    def __repr__(self) -> str:
        """Return the first and last metrics, averaged over peers, in one line."""
        return format_history(self)

    @property
    def final(self) -> "History":
        """The last evaluation alone."""
        return rows_to_history(history_to_rows(self)[-1:])

    def describe(self, scored: Scored) -> None:
        """Note what ``to_frame`` needs to know of the run."""
        vars(self)["_scored"] = scored

    def to_frame(self, *, peers: bool = False) -> "pd.DataFrame":
        """Return one row per evaluated round.

        Args:
            peers: Whether each peer that was present has its own rows, with its name
                under ``peer``, and no values of the whole network.

        Returns:
            The columns ``round``, the test score under its metric's name (such as
            ``test-accuracy``, or ``test-mse``, which is positive), ``batch-loss``,
            ``consensus-distance``, ``cost-wall-seconds`` and
            ``cost-simulated-seconds``.
        """
        import pandas as pd

        validate.of_type(bool, peers=peers)
        score, names, joined, left = vars(self).get("_scored", Scored())
        sign = -1.0 if score in ("mse", "loss") else 1.0
        count = self.accuracy.shape[1]
        first = np.array([joined.get(peer, -1) for peer in range(count)])
        last = np.array([left.get(peer, np.inf) for peer in range(count)])
        is_present = (first < self.rounds[:, None]) & (self.rounds[:, None] <= last)
        if peers:
            values = {f"test-{score}": sign * self.accuracy, "batch-loss": self.loss}
            keys = pd.Series([*map(as_key, names)] or range(count)).to_numpy()
            places, positions = np.nonzero(is_present)
            front = {"round": self.rounds[places], "peer": keys[positions]}
            return pd.DataFrame(front | {k: x[is_present] for k, x in values.items()})
        simulated = np.nan if self.simulated_seconds is None else self.simulated_seconds
        losses = np.where(is_present, self.loss, np.nan)  # as for an empty batch
        return pd.DataFrame(
            {
                "round": self.rounds,
                f"test-{score}": sign * self.accuracy.mean(axis=1, where=is_present),
                "batch-loss": [*map(_nanmean, losses)],
                "consensus-distance": self.consensus,
                "cost-wall-seconds": self.seconds,
                "cost-simulated-seconds": simulated,
            }
        )


class DeferredHistory(History):
    """A history of which only the last round was evaluated.

    Reading any of its arrays repeats the training once, to evaluate the other rounds.
    """

    def __init__(self, final: History, repeat: Callable[[], History]) -> None:
        """Keep the last evaluation, and the function that computes all of them."""
        vars(self).update(_final=final, _repeat=repeat)

    def __getattribute__(self, name: str) -> Any:
        """Compute the arrays when the first of them is read."""
        if name in _ARRAYS and name not in vars(self):
            whole = vars(self)["_repeat"]()
            vars(self).update({key: getattr(whole, key) for key in _ARRAYS})
        return super().__getattribute__(name)

    def __repr__(self) -> str:
        """Describe the last round, without computing the others."""
        return f"{format_history(self.final)[:-1]}; earlier rounds on demand)"

    @property
    def final(self) -> History:
        """The last evaluation alone; free of cost."""
        final: History = vars(self)["_final"]
        return final


_ARRAYS = frozenset(each.name for each in fields(History))


def peer_scores(
    model: FlatModel, params: Tensor, data: PeerData, *, rows: Rows = None
) -> NDArray[np.float64]:
    """Return every peer's test accuracy, negative mean squared error or negative loss.

    ``params`` has shape ``(N, P)`` and is scored on its device; the result has shape
    ``(N,)`` and is NaN without a test set. A model without classes is a regression or a
    language model. Large networks use a subset of the test set, which ``rows`` (a
    maximum number of samples, or ``all``) overrides.
    """
    test = subsample_test_set(data.test, data.n, rows)
    return mean_scores(model, params, test, data.num_classes, unit=error_unit(data))


def scores_and_consensus_distance(
    setup: EngineSetup,
    state: PeerState,
    *,
    arithmetic: Mapping[str, Any],
    left: Sequence[int] = (),
) -> tuple[NDArray[np.float64], float]:
    """Return a state's scores and consensus distance, estimated if so recorded.

    The state may lie on the run's device. A distance that enters the digest is computed
    on the host, and the others where the scores are.
    """
    model, data, device = setup.model, setup.data, setup.config.placement.device
    with setup.config.placement.or_host().entered():
        there = state.params.to(device)
        if few := arithmetic.get(ESTIMATED):
            scores = estimated_scores(
                model, there, data, rng=setup.rng, rows=few, left=left
            )
            return scores, estimated_consensus_distance(_on_host(state), left)
        last = state.round == setup.config.rounds
        rows = (None if last else arithmetic.get(CURVE)) or setup.config.evaluate_rows
        test = subsample_test_set(data.test, data.n, rows)
        score = remember_accuracy if last else mean_scores
        scores = score(model, there, test, data.num_classes, unit=error_unit(data))
        if CURVE in arithmetic and not last:
            return scores, PeerState(params=there).consensus_distance(left)
    return scores, _on_host(state).consensus_distance(left)


def _on_host(state: PeerState) -> PeerState:
    return PeerState(params=state.params.cpu())


def versions() -> dict[str, str]:
    """Return the library versions that must match to reproduce a run."""
    return {
        "dfl_unlearn": dfl_unlearn.__version__,
        "python": platform.python_version(),
        "torch": str(torch.__version__),
        "numpy": np.__version__,
        "scipy": scipy.__version__,
        "networkx": nx.__version__,
    }


def local_test_scores(
    model: FlatModel, params: Tensor, data: PeerData
) -> NDArray[np.float64]:
    """Return every peer's score on its local test set, as in ``peer_scores``.

    The result has shape ``(N,)`` and is NaN for a peer without test samples.

    Raises:
        MissingInputError: If there are no local test sets.
    """
    if data.own_tests is None:
        raise MissingInputError(
            "data: must have a test set for each peer, got none; pass them as tests= "
            "to PeerData.from_tensors or from_datasets"
        )
    unit = error_unit(data)
    found = [
        mean_scores(model, params[i : i + 1], own, data.num_classes, unit=unit)[0]
        for i, own in enumerate(data.own_tests)
    ]
    return np.array(found)


def is_evaluation_due(done: int, config: SimulationConfig) -> bool:
    """Return whether an evaluation is due after ``done`` rounds."""
    every = config.evaluate_every
    return done == config.rounds or (every > 0 and done % every == 0)


def rows_to_history(rows: Sequence[Evaluated]) -> History:
    """Convert the evaluations so far to a ``History``."""
    simulated = np.array([r[5] for r in rows])
    return History(
        rounds=np.array([r[0] for r in rows], dtype=np.int64),
        loss=np.array([r[1] for r in rows]),
        accuracy=np.array([r[2] for r in rows]),
        consensus=np.array([r[3] for r in rows]),
        seconds=np.array([r[4] for r in rows]),
        simulated_seconds=None if np.isnan(simulated).any() else simulated,
    )


def history_to_rows(history: History) -> list[Evaluated]:
    """Convert a ``History`` to evaluations; the inverse of ``rows_to_history``."""
    columns = (history.rounds, history.loss, history.accuracy)
    simulated = history.simulated_seconds
    if simulated is None:
        simulated = np.full(len(history.rounds), np.nan)
    return [
        (int(done), loss, accuracy, float(consensus), float(seconds), float(there))
        for done, loss, accuracy, consensus, seconds, there in zip(
            *columns, history.consensus, history.seconds, simulated, strict=True
        )
    ]


def describe_numerics(model: FlatModel, config: SimulationConfig) -> dict[str, Any]:
    """Describe the numerics: kernel, chunks, blocks, threads, BLAS and compiler.

    Call it after ``with_auto_kernel_resolved`` and with the threads limited, as
    training does.
    """
    kernel = requested_or_default_kernel(model, config)
    return {
        "kernel": kernel,
        **({"compiler": compiler_version()} if kernel in IN_C else {}),
        **describe_precision(config),
        "chunk_peers": peers_per_chunk(config, model.size),
        "block_peers": config.block_peers,
        "threads": config.threads,
        "blas": blas_report(),
        "device": config.placement.name,
    }


def run_digest(
    params: Tensor,
    history: History,
    arithmetic: dict[str, Any],
    *,
    ledger: tuple[int, str] | None = None,
    requests: Sequence[str] = (),
) -> str:
    """Return the hex SHA-256 of all that a repeated run must reproduce; no timings.

    ``params`` are the final parameters, shape ``(N, P)``. ``ledger`` is the ledger's
    head, a hash of all its entries; an empty ledger contributes nothing. A curve on a
    subset of the test set is left out, because retraining skips it.
    """
    history = history.final if CURVE in arithmetic else history
    digest = hashlib.sha256()
    digest.update(raw_bytes(params))
    for values in (history.rounds, history.loss, history.accuracy, history.consensus):
        digest.update(" ".join(float(v).hex() for v in values.ravel()).encode())
    digest.update(repr(sorted(arithmetic.items())).encode())
    if ledger is not None and ledger[0] >= 0:
        digest.update(f"ledger {ledger[0]} {ledger[1]}".encode())
    for request in requests:
        digest.update(f"request {request}".encode())
    return digest.hexdigest()


def format_history(history: History) -> str:
    """Return the first and last metrics of a history, averaged over peers."""
    if not len(history.rounds):
        return "History(no round was evaluated)"
    parts = [
        f"{name} {_nanmean(values[0]):.4g} -> {_nanmean(values[-1]):.4g}"
        for name, values in (
            ("loss", history.loss),
            ("score", history.accuracy),
            ("consensus", history.consensus),
        )
    ]
    rounds = f"rounds {history.rounds[0]} to {history.rounds[-1]}"
    return f"History({rounds}, {len(history.rounds)} evaluated: {', '.join(parts)})"


def _nanmean(values: NDArray[np.float64]) -> float:
    """Return the mean ignoring NaNs, or NaN if all values are NaN."""
    known = np.asarray(values)[~np.isnan(values)]
    return float(known.mean()) if known.size else float("nan")
