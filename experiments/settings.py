"""What every script shares: a preset, and overrides of its settings.

A script has one frozen dataclass of settings and two values of it, ``QUICK`` (seconds;
the test suite runs it) and ``FULL`` (what the README quotes).
"""

import argparse
import difflib
import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict
from functools import cache
from hashlib import sha256
from itertools import repeat
from multiprocessing import get_context
from pathlib import Path
from typing import Any, TypeVar

from dfl_unlearn._core import validate
from dfl_unlearn._core.dataclass_parsing import read_strict
from dfl_unlearn._core.files.atomic import write_file
from dfl_unlearn._core.files.config_file import parse_override
from dfl_unlearn._core.signals import exit_with_parent
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.reporting.results.sweep import SweepView

R = TypeVar("R")
S = TypeVar("S")
T = TypeVar("T")


def choose(quick: S, full: S, doc: str | None, arguments: list[str] | None = None) -> S:
    """Return the settings that the command line asks for.

    Args:
        quick: Settings of ``--preset quick``.
        full: Settings of ``--preset full``, the default.
        doc: The script's docstring, shown by ``--help``.
        arguments: Command line; None is the program's own.

    Returns:
        The preset with its overrides applied.
    """
    parser = argparse.ArgumentParser(
        description=doc, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--preset", choices=("quick", "full"), default="full")
    parser.add_argument("overrides", nargs="*", metavar="key=value")
    args = parser.parse_args(arguments)
    base = quick if args.preset == "quick" else full
    values = asdict(base)  # type: ignore[call-overload]
    for text in args.overrides:
        (key, *_), value = parse_override(text)
        values[key] = value
    values = {
        key: list(value) if isinstance(value, tuple) else value
        for key, value in values.items()
    }
    return read_strict(type(base), values, "settings")


def check_names(known: Iterable[str], **named: str | tuple[str, ...]) -> None:
    """Check that settings hold known names only, so that no typo is passed over.

    Args:
        known: The names that there are.
        **named: A name or several, under the setting's own name.

    Raises:
        InvalidArgumentError: Naming setting and value, with the nearest known name.
    """
    known = tuple(dict.fromkeys(known))
    for setting, names in named.items():
        for name in (names,) if isinstance(names, str) else names:
            if name not in known:
                near = difflib.get_close_matches(name, known, n=1)
                hint = f"did you mean {near[0]!r}? " if near else ""
                raise InvalidArgumentError(
                    f"{setting}: must be known, got {validate.show(name)}; {hint}"
                    f"known: {', '.join(known)}"
                )


def folder_of(script: str) -> Path:
    """Return ``runs/<name of the script>``, made if needed."""
    folder = Path("runs") / Path(script).stem
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def side_by_side(
    work: Callable[[S, T], R], settings: S, tasks: Sequence[T], jobs: int
) -> Iterator[R]:
    """Yield what some work gives for every task, in order.

    Args:
        work: Takes the settings and a task; a function of a module.
        settings: Of the script.
        tasks: One after the other.
        jobs: Processes; 1 is this one alone.

    Yields:
        One result per task.
    """
    if jobs == 1:
        yield from (work(settings, task) for task in tasks)
        return
    yield from _kept_processes(jobs).map(work, repeat(settings), tasks)


def processes(jobs: int) -> ProcessPoolExecutor:
    """Return processes that end with this one, even where that is killed."""
    return ProcessPoolExecutor(
        jobs, mp_context=get_context("spawn"), initializer=exit_with_parent
    )


@cache
def _kept_processes(jobs: int) -> ProcessPoolExecutor:
    """Return processes that a script keeps: each spends seconds on its imports."""
    return processes(jobs)


def told_missing(view: SweepView) -> Iterator[str]:
    """Yield one line if cases of a sweep are not complete, and one for each failure.

    Args:
        view: The sweep.

    Yields:
        Lines of text; none where everything is complete.
    """
    left = [case for case in view.cases if case.status != "done"]
    if left:
        yield (
            f"{len(left)} of {len(view.cases)} cases of {view.name} are not complete; "
            "start the script again to go on"
        )
    for case in left:
        if case.error:
            yield f"{case.name} {dict(case.point)} seed {case.seed}: {case.error}"


def kept_lines(
    script: str,
    work: Callable[..., Iterable[dict[str, Any]]],
    settings: Any,
    **case: Any,
) -> list[dict[str, Any]]:
    """Return the lines of ``work(settings, **case)``, from a file where it is finished.

    Every line begins with the case. ``settings`` should not hold the lists of cases, or
    a longer list computes all of them again.
    """
    digest = sha256(repr(settings).encode()).hexdigest()[:8]
    words = ", ".join(map(str, case.values()))
    name = re.sub(r"\W+", "-", words)
    file = folder_of(script) / f"cases-{digest}" / f"{name}.json"
    if not file.is_file():
        print(words, flush=True)
        lines = [case | line for line in work(settings, **case)]
        file.parent.mkdir(exist_ok=True)
        write_file(file, json.dumps(lines).encode())
    return json.loads(file.read_text())
