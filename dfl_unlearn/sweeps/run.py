"""Carry out a sweep in a folder: what is missing, side by side, and then the tables."""

import os
import time
from collections.abc import Generator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

from dfl_unlearn._base import validate
from dfl_unlearn._files.disk import open_file
from dfl_unlearn._files.files import make_folder, writing
from dfl_unlearn._files.lines import LineFile
from dfl_unlearn.engine.sharing.index import cases_nearby
from dfl_unlearn.engine.sharing.key import new_occasion
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.results.sweep import CASES, FAILURES, Case, SweepView
from dfl_unlearn.results.sweep_protocols import read_attempts
from dfl_unlearn.results.sweep_rows import CaseRows
from dfl_unlearn.store.folder import RunFolder
from dfl_unlearn.store.table import ResultsTable
from dfl_unlearn.sweeps.cases import check_case, run_case
from dfl_unlearn.sweeps.failures import described, write_failure
from dfl_unlearn.sweeps.folder import as_begun, check_plan, stored_plan, write_plan
from dfl_unlearn.sweeps.plan import PlannedCase, Sweep
from dfl_unlearn.sweeps.pool import Ended, TaskOf, failed, get_ready, side_by_side
from dfl_unlearn.sweeps.progress import SweepProgress


def run_sweep(
    sweep: Sweep,
    folder: str | Path,
    jobs: int = 1,
    *,
    retry_failed: bool = False,
    progress: bool = False,
    engine: Literal["processes", "ray"] = "processes",
    pages: bool = False,
    max_graph_mb: int | None = None,
    share: bool = True,
) -> ResultsTable:
    """Run every case that is not complete and return the rows of all that are.

    Everything is checked before anything is written. Called again, also after a kill,
    it goes on: complete cases are skipped, partial ones resumed. More values or seeds
    may be added later, and the cases that are there count. A case that fails is noted
    in ``failures.jsonl`` and stops no other; a protocol that refuses only has no rows.
    The results depend neither on ``jobs`` nor on ``engine``.

    Args:
        sweep: What to run.
        folder: Its folder, e.g. ``runs/topology``; made if it is not there.
        jobs: Cases side by side, each with one thread; 1 runs them in this process.
            Those whose own training asks for Ray run one by one after the others.
        retry_failed: Whether cases that failed in an earlier call are tried again.
        progress: Whether to show how far it is and what remains: a bar on a terminal,
            elsewhere a line per tenth.
        engine: Who runs cases side by side, processes of this machine or Ray.
        pages: Whether every case writes figures and its page as the base's ``report``
            says; otherwise none does.
        max_graph_mb: Limit of a graph file's size in MB; None is 256.
        share: Whether a case takes its training, and its retraining, from another case
            that has the same, in this sweep or in one beside it. The results are the
            same; without it every case measures its own times.

    Returns:
        The metric rows of all complete cases; ``case`` names the case.

    Raises:
        ConfigError: If a case cannot be read, or the folder holds another sweep.
        RunLockedError: If another process runs a sweep there.
    """
    validate.integer(jobs=jobs, at_least=1, at_most=1024)
    validate.one_of(("processes", "ray"), engine=engine)
    validate.of_type(bool, share=share)
    if jobs > 1 and engine == "processes":
        get_ready()
    root = Path(folder)
    sweep = as_begun(root, sweep)
    cases = sweep.cases(pages=pages)
    plan = stored_plan(sweep, cases)
    check_plan(root, plan)
    make_folder(root / CASES)
    _make_lock(root / "lock")
    held = RunFolder(root)
    with held.locked():
        check_plan(root, plan)
        write_plan(root, plan)
        failures = LineFile(root / FAILURES, held.locked)
        before = {case.name: case for case in SweepView.open(root).cases}
        skipped = ("done",) if retry_failed else ("done", "failed")
        left = [c for c in cases if before[c.name].status not in skipped]
        done = [case for case in before.values() if case.status == "done"]
        for case in done:
            check_case(case.folder)
        place = held.root / CASES
        sharing = None
        if share:
            sharing = {
                "cases": str(place),
                "others": cases_nearby(place),
                "occasion": new_occasion(),
            }
            left = _trainings_first(left) if jobs > 1 else left

        def task_of(case: PlannedCase) -> dict[str, Any]:
            return {
                "place": str(place / case.name),
                "config": case.experiment,
                "max_graph_mb": max_graph_mb,
                "sharing": sharing,
            }

        bar = SweepProgress(
            len(cases),
            [case.seconds for case in done if case.seconds is not None],
            len(cases) - len(done) - len(left),
            jobs=jobs,
            show=progress,
        )
        ahead: dict[str, CaseRows] = {}
        try:
            with closing(_all(left, jobs, engine, task_of)) as all_ended:
                for ended in all_ended:
                    if ended is None:
                        bar.look()
                        continue
                    if ended.failure is not None:
                        write_failure(failures, ended.failure)
                    else:  # while workers are at the next ones
                        _read_ahead(before[ended.case.name], ahead)
                    bar.ended(ended.seconds, failed=ended.failure is not None)
        finally:
            bar.close()
            view = replace(SweepView.open(root), ahead=ahead)
            view.write_tables()
    return view.table


def _read_ahead(case: Case, ahead: dict[str, CaseRows]) -> None:
    """Read a case for the tables; damage stops no other case, and is met at the end."""
    with suppress(DflUnlearnError):
        ahead[case.name] = CaseRows.read(case, read_attempts(case))


def _trainings_first(cases: Sequence[PlannedCase]) -> list[PlannedCase]:
    """Put one case of every training in front, so that few workers wait for another."""
    first: dict[str, PlannedCase] = {}
    later = []
    for case in cases:
        one = case.experiment
        training = repr((one.seed, one.topology, one.data, one.model, one.training))
        if first.setdefault(training, case) is not case:
            later.append(case)
    return [*first.values(), *later]


def _make_lock(place: Path) -> None:
    """Make the file that is locked, unless it is there.

    It is never replaced: another program may have made and locked it meanwhile.

    Args:
        place: The file.
    """
    with writing(place):
        os.close(open_file(place, os.O_RDWR | os.O_CREAT))


def _all(
    cases: Sequence[PlannedCase], jobs: int, engine: str, task_of: TaskOf
) -> Generator[Ended | None, None, None]:
    """Run cases, those that use Ray themselves one by one at the end.

    Args:
        cases: What to run.
        jobs: Cases side by side.
        engine: Who runs them side by side.
        task_of: Gives the arguments of ``run_case``.

    Yields:
        Every case as it ends, and None now and then in between.
    """
    alone = [c for c in cases if c.experiment.execution.engine != "inline"]
    together = [c for c in cases if c.experiment.execution.engine == "inline"]
    if engine == "ray" and together:
        from dfl_unlearn.sweeps.on_ray import side_by_side_on_ray

        yield from side_by_side_on_ray(together, jobs, task_of)
    elif jobs > 1 and together:
        yield from side_by_side(together, jobs, task_of)
    else:
        alone = [*together, *alone]
    for case in alone:
        yield _here(case, task_of)


def _here(case: PlannedCase, task_of: TaskOf) -> Ended:
    """Run one case in this process."""
    began = time.monotonic()
    try:
        run_case(**task_of(case))
    except Exception as error:
        return failed(case, time.monotonic() - began, *described(error))
    return Ended(case, time.monotonic() - began)
