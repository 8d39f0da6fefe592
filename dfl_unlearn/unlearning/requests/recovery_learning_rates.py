"""Learning rates of the training rounds that follow a request."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Literal

from dfl_unlearn._core import validate
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.errors import InvalidHyperparameterError, UnsupportedRequestError
from dfl_unlearn.simulation.trained_run import TrainedRun

Rate = float | Literal["restart", "last"]

_COOL_DOWN = 5  # the last 1 / _COOL_DOWN of the rounds decays a restarted rate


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


def with_learning_rate(run: TrainedRun, rounds: int, rate: Rate) -> TrainedRun:
    """Return the run with the rates of its next rounds; see ``FineTune``."""
    local, trained = run.config.local, run.config.rounds
    if not isinstance(rate, str):
        return _with_per_round_learning_rates(run, [rate] * rounds)
    if rate == "last" or local.rates == "constant":
        return run
    if rounds >= trained - local.warmup:
        return restart_lr_schedule(run, rounds)
    last = rounds // _COOL_DOWN
    turn = local.warmup + rounds - last
    rest = (turn + (k + 1) * (trained - 1 - turn) // last for k in range(last))
    repeated = (*range(local.warmup, turn), *rest)
    return _with_per_round_learning_rates(
        run, [local.rate(t, trained) for t in repeated]
    )


def restart_lr_schedule(run: TrainedRun, rounds: int) -> TrainedRun:
    """Return the run with its whole learning-rate decay repeated in the next rounds.

    A rate that has decayed to nearly 0 would change nothing in a few rounds, and the
    initial rate alone keeps peers with non-IID data apart. Warm-up is not repeated.
    """
    local, trained = run.config.local, run.config.rounds
    if local.rates == "constant" or rounds == 0:
        return run
    decay = max(trained - local.warmup, 0)
    rates = [
        local.rate(local.warmup + k * decay // rounds, trained) for k in range(rounds)
    ]
    return _with_per_round_learning_rates(run, rates)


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
