"""Learning rates of the training rounds that follow a request."""

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Literal

import numpy as np

from dfl_unlearn._core import validate
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.errors import InvalidHyperparameterError, UnsupportedRequestError
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.topology.spectrum import mixing_rounds_from_rate

Rate = float | Literal["restart", "last"]

_MIXED = 0.05  # the share of the peers' disagreement that is left after the mixing time
_STRONG_SKEW = 0.4  # about that of a Dirichlet partition with alpha = 0.5


def check_learning_rate(rate: Rate, config: SimulationConfig | None = None) -> None:
    """Reject an invalid rate, or a number that the training cannot apply."""
    if isinstance(rate, str):
        validate.one_of(("restart", "last"), learning_rate=rate)
        return
    validate.number(learning_rate=rate, above=0, error=InvalidHyperparameterError)
    if config is not None and not config.local.known:
        raise UnsupportedRequestError(
            "learning_rate: must be left out if external code takes the local steps, "
            f"got {rate:g} with {type(config.local).__name__}; set the rate in that "
            "code"
        )


def with_learning_rate(
    run: TrainedRun, retain: PeerData, rounds: int, rate: Rate
) -> TrainedRun:
    """Return the run with the rates of its next rounds; see ``FineTune``."""
    if not isinstance(rate, str):
        return _with_per_round_learning_rates(run, [rate] * rounds)
    if rate == "last" or run.config.local.rates == "constant":
        return run
    rates = _damped_for_consensus(run, retain, _whole_decay(run.config, rounds))
    return _with_per_round_learning_rates(run, rates)


def restart_lr_schedule(run: TrainedRun, rounds: int) -> TrainedRun:
    """Return the run with its whole learning-rate decay repeated in the next rounds.

    A rate that has decayed to nearly 0 would change nothing in a few rounds, and the
    initial rate alone keeps peers with non-IID data apart. Warm-up is not repeated.
    """
    if run.config.local.rates == "constant" or rounds == 0:
        return run
    return _with_per_round_learning_rates(run, _whole_decay(run.config, rounds))


def _whole_decay(config: SimulationConfig, rounds: int) -> list[float]:
    """Return training's rates after the warm-up, spread evenly over ``rounds``."""
    local, trained = config.local, config.rounds
    decay = max(trained - local.warmup, 0)
    return [
        local.rate(local.warmup + k * decay // rounds, trained) for k in range(rounds)
    ]


def _damped_for_consensus(
    run: TrainedRun, retain: PeerData, rates: Sequence[float]
) -> list[float]:
    """Move rates towards training's last one where few rounds of gossip follow them.

    On non-IID data a step drives the peers apart in proportion to its rate, and gossip
    takes the graph's mixing time to undo that. A shortened decay lacks that time, so a
    rate with ``left`` rounds after it keeps only the share (1 - exp(-left / mixing))^2
    of its excess over the last rate. The mixing time is capped at twice the rounds, so
    that the first steps still forget on a long ring. It is then shortened by
    ``_heterogeneity``, since peers with IID data do not drift apart.
    """
    rounds, slem = len(rates), run.topology.slem
    longest = 2 * rounds
    mixes_in_time = slem**longest <= _MIXED
    mixing: float = mixing_rounds_from_rate(slem, _MIXED) if mixes_in_time else longest
    if run.config.private is None:  # which must not read labels without noise
        mixing *= _heterogeneity(retain)
    last = run.config.local.rate(run.config.rounds - 1, run.config.rounds)
    return [
        last + (rate - last) * math.expm1(-left / mixing) ** 2
        for rate, left in zip(rates, reversed(range(rounds)), strict=True)
    ]


def _heterogeneity(data: PeerData) -> float:
    """Return the label skew, from 0.1 (IID) to 1; it is 1 without classes to compare.

    The skew is the mean total variation distance between the distribution of a peer's
    labels and that of all peers.
    """
    if not data.num_classes or data.label_columns:
        return 1.0
    counts = np.zeros((data.n, data.num_classes))
    np.add.at(counts, (data.owner[data.keep], data.store.labels.numpy()[data.keep]), 1)
    counts = counts[counts.any(axis=1)]
    shares = counts / counts.sum(axis=1, keepdims=True)
    skew = np.abs(shares - shares.mean(axis=0)).sum(axis=1).mean() / 2
    return float(np.clip(skew / _STRONG_SKEW, 0.1, 1.0))


def _with_per_round_learning_rates(
    run: TrainedRun, rates: Sequence[float]
) -> TrainedRun:
    """Return the run with one given learning rate for each of its next rounds."""
    local, now = run.config.local, run.state.round
    steps = tuple((t, rate / local.learning_rate) for t, rate in enumerate(rates, now))
    local = replace(
        local, lr_schedule="constant", lr_steps=steps, cosine_rounds=None, warmup=0
    )
    return replace(
        run, config=replace(run.config, local=local, rounds=now + len(rates))
    )
