"""The one mode in which all cases of a sweep measure influence."""

from collections.abc import Iterator, Sequence
from pathlib import Path

from dfl_unlearn.engine.backend_inputs import EngineSetup
from dfl_unlearn.engine.input_reconciliation import bind_to_topology
from dfl_unlearn.errors import ConfigError, DflUnlearnError
from dfl_unlearn.experiment.build_components import build_parts
from dfl_unlearn.experiment.sweeps.plan import PlannedCase
from dfl_unlearn.reporting.results.sweep_cases import PLAN, read_sweep_plan
from dfl_unlearn.rng import RngTree
from dfl_unlearn.tracing.asked_influence import measuring_mode
from dfl_unlearn.tracing.derivative_by_trainer import (
    nondifferentiable_reason,
    supported_influence_modes,
)
from dfl_unlearn.tracing.influence_trace import InfluenceMode


def influence_mode_of_sweep(
    root: Path, cases: Sequence[PlannedCase]
) -> InfluenceMode | None:
    """Return the mode of the cases that state none; None if there are no such cases.

    It is ``exact`` if all have closed forms, else ``leave_out``. A folder keeps the
    mode that it was begun with.

    Raises:
        ConfigError: If a case states a mode that its training does not support.
    """
    modes = set()
    for case, setup in _traced_trainings(cases):
        if stated := case.experiment.evaluation.influence:
            _check_stated_mode(stated, case, setup)
        else:
            modes.add(measuring_mode(setup))
    if not modes:
        return None
    plan = read_sweep_plan(root) if (root / PLAN).is_file() else {}
    stored: InfluenceMode | None = plan.get("influence")
    return stored or ("exact" if modes == {"exact"} else "leave_out")


def _traced_trainings(
    cases: Sequence[PlannedCase],
) -> Iterator[tuple[PlannedCase, EngineSetup]]:
    """Yield each training of the first seed whose influence a case measures."""
    distinct = {
        (case.training, case.experiment.evaluation.influence): case
        for case in cases
        if case.seed == cases[0].seed
        and case.experiment.forget
        and case.experiment.evaluation.influence_metrics
    }
    for case in distinct.values():
        try:
            topology, data, model = build_parts(case.experiment)
        except DflUnlearnError:  # the case fails with it, and the others still run
            continue
        config = bind_to_topology(case.experiment.training, topology)
        setup = EngineSetup(
            schedule=config.schedule or topology,
            data=data,
            model=model,
            config=config,
            rng=RngTree(config.public_seed),
        )
        yield case, setup


def _check_stated_mode(
    mode: InfluenceMode, case: PlannedCase, setup: EngineSetup
) -> None:
    reason = nondifferentiable_reason(setup) if mode == "exact" else ""
    if reason or mode not in supported_influence_modes(setup.config):
        raise ConfigError(
            f"influence: must apply to every case, got {mode!r} for {case}, trained "
            f"with {reason or 'steps for which no bound is known'}; use 'leave_out'"
        )
