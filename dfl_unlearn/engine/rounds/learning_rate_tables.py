"""Conversion of custom learning-rate schedules to serializable tables."""

import copy
import warnings
from collections.abc import Callable, Iterator

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from dfl_unlearn._core import validate
from dfl_unlearn._core.run_size_limits import MAX_ROUNDS
from dfl_unlearn.errors import InvalidArgumentError

Schedule = Callable[[int], float] | LRScheduler

_RATES = ("params", "param_names", "lr", "initial_lr", "max_lr", "min_lr", "swa_lr")
_LEAST = 1e-12  # replaces the factor 0, since rate 0 marks a peer without samples


def tabulate_schedule(
    schedule: Schedule, rounds: int, *, rate: float
) -> tuple[tuple[int, float], ...]:
    """Tabulate a schedule as (round, factor) pairs, one per change of the factor."""
    validate.integer(rounds=rounds, at_least=1, at_most=MAX_ROUNDS)
    if isinstance(schedule, LRScheduler):
        factors = [each / rate for each in _scheduler_learning_rates(schedule, rounds)]
    elif callable(schedule) and not isinstance(schedule, type):
        factors = [schedule(t) for t in range(rounds)]
    else:
        raise InvalidArgumentError(
            "schedule: must be a function of the round or a scheduler of torch, got "
            f"{validate.safe_repr(schedule)}; e.g. lambda t: 0.99**t"
        )
    steps, last = [], 1.0
    for t, factor in enumerate(factors):
        validate.number(schedule=factor, at_least=0, why=f"fix it for round {t}")
        if factor != last:
            steps.append((t, float(factor) or _LEAST))
        last = factor
    return tuple(steps)


def _scheduler_learning_rates(scheduler: LRScheduler, rounds: int) -> Iterator[float]:
    """Yield the learning rates of a copy of a scheduler, stepped once per round."""
    if isinstance(scheduler, ReduceLROnPlateau):
        raise InvalidArgumentError(
            "schedule: must depend only on the round, got ReduceLROnPlateau; use "
            "another one, or SimulationConfig(patience=...) to stop on a plateau"
        )
    scheduler, settings = copy.deepcopy(scheduler), dict[str, set[str]]()
    for t in range(rounds):
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # warns that its optimizer took no step
                if t:
                    scheduler.step()
        except ValueError as error:
            raise InvalidArgumentError(
                f"schedule: must last {rounds} rounds, got an error in round {t} "
                f"({error}); make it for as many steps as there are rounds"
            ) from error
        found = {float(each) for each in scheduler.get_last_lr()}
        if len(found) != 1:
            raise InvalidArgumentError(
                f"schedule: must give all parameters one rate, got {sorted(found)} in "
                f"round {t}; make it for an optimizer with one group of parameters"
            )
        for group in scheduler.optimizer.param_groups:
            for name in group.keys() - _RATES:
                settings.setdefault(name, set()).add(repr(group[name]))
        yield found.pop()
    varying = sorted(name for name, values in settings.items() if len(values) > 1)
    if varying or getattr(scheduler, "cycle_momentum", False):
        raise InvalidArgumentError(
            f"schedule: must set only the learning rate, got {type(scheduler).__name__}"
            f", which also sets {' and '.join(varying) or 'the momentum'} by round or "
            "by group of parameters; give OneCycleLR and CyclicLR cycle_momentum=False,"
            " use an optimizer with one group, and set constant values in LocalSteps"
        )


def check_lr_schedule_pairs(steps: object) -> None:
    """Validate (round, factor) pairs: ascending rounds and positive factors."""
    why = "e.g. ((30, 0.1), (60, 0.01))"
    validate.of_type(tuple, why=why, lr_steps=steps)
    last = -1
    for pair in steps if isinstance(steps, tuple) else ():
        if not isinstance(pair, tuple) or len(pair) != 2:
            raise InvalidArgumentError(
                f"lr_steps: must be pairs of a round and a factor, got "
                f"{validate.safe_repr(pair)}; {why}"
            )
        validate.integer(at_least=last + 1, at_most=MAX_ROUNDS, **{"lr_steps": pair[0]})
        validate.number(above=0, **{"lr_steps": pair[1]})
        last = pair[0]
