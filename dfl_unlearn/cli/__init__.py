"""The ``dfl-unlearn`` command line, with one module per command.

Heavy libraries are imported inside the commands to keep ``--help`` fast. Errors are
printed without a traceback, and the process exits with the code of their class.
"""

import atexit
import errno
import gc
import inspect
import os
import sys
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NoReturn

import typer
from typer.core import TyperCommand

from dfl_unlearn import __version__
from dfl_unlearn._core.graceful_shutdown import StoppedError, raise_on_signals
from dfl_unlearn._core.progress import showing_progress
from dfl_unlearn._core.second_process import FORK_ALLOWED
from dfl_unlearn.cli.commands import (
    audit,
    benchmark,
    demo,
    erase,
    flower,
    graph,
    language,
    ledger,
    list_,
    report,
    resume,
    run,
    sweep,
    tune,
    unlearn,
)
from dfl_unlearn.cli.import_user_components import import_file
from dfl_unlearn.cli.options import common_options
from dfl_unlearn.cli.output import (
    common,
    escape_unencodable_output,
    logs_to_stderr,
    print_error,
    printable_lines,
)
from dfl_unlearn.engine.available_resources import cores
from dfl_unlearn.errors import DflUnlearnError, InvalidArgumentError, ResourceError

__all__ = ["app", "main"]

_OWN_PROCESS = "own process"  # running as a program, not called from other code
_WITHOUT = {
    "erase": ("as_json",),
    "graph": ("runs",),
    "language": ("runs",),
    "ledger": ("quiet",),
    "list": ("runs", "quiet"),
}
"""The common options that a command does not accept."""


class _Command(TyperCommand):
    """A command that runs the files of ``--import``, and stores options in ``common``.

    It gets the ``common_options`` that it does not declare, after its own.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # Restore the arguments' help, which click 8.5 resets to None.
        declared = inspect.get_annotations(kwargs["callback"])
        for param in self.params:
            if param.param_type_name == "argument":
                vars(param)["help"] = declared[str(param.name)].__metadata__[0].help
        known = {*declared, *_WITHOUT.get(str(self.name), ())}
        self._added = [x for x in common_options() if x.name not in known]
        self.params += self._added

    def invoke(self, ctx: Any) -> Any:
        runs = ctx.params.get("runs")
        common.runs = None if runs is None else Path(runs)
        common.as_json = bool(ctx.params.get("as_json"))
        common.quiet = bool(ctx.params.get("quiet")) or common.as_json
        common.debug = bool(ctx.params.get("debug"))
        files = ctx.params["imports"] or ()
        for param in self._added:
            del ctx.params[param.name]
        for file in files:
            import_file(file)
        if ctx.obj == _OWN_PROCESS and self.name == "demo" and not files:
            _tune_process_for_demo()
        with showing_progress(not common.quiet):
            return super().invoke(ctx)


def _tune_process_for_demo() -> None:
    """Allow a second process, and skip garbage collection, also at exit.

    Other commands may run for long, or run users' code with threads and open files.
    """
    FORK_ALLOWED.set(cores() > 1)
    # The matrices are tiny, and idle threads would spin on the other process's core.
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    gc.disable()
    atexit.register(gc.freeze)


app = typer.Typer(
    name="dfl-unlearn",
    help="Simulate decentralized federated learning, unlearn a peer's data, and "
    "compare guarantees and costs. Start with: dfl-unlearn demo",
    no_args_is_help=True,
    add_completion=False,
    rich_markup_mode="rich",
    pretty_exceptions_enable=False,
)

app.command(cls=_Command)(demo.demo)
app.command(cls=_Command)(run.run)
app.command(cls=_Command)(resume.resume)
app.command(cls=_Command)(unlearn.unlearn)
app.command(cls=_Command)(erase.erase)
app.command(cls=_Command)(benchmark.benchmark)
app.command(cls=_Command)(tune.tune)
app.command(cls=_Command)(sweep.sweep)
app.command(cls=_Command)(flower.flower)
app.command(cls=_Command)(graph.graph)
app.command(cls=_Command)(language.language)
app.command(cls=_Command)(report.report)
app.command(cls=_Command)(audit.audit)
app.command("list", cls=_Command)(list_.list_)
app.command(cls=_Command)(ledger.ledger)


def main(arguments: Sequence[str] | None = None) -> NoReturn:
    """Run the command line on ``arguments``, by default ``sys.argv[1:]``."""
    caller = _OWN_PROCESS if arguments is None else None
    if caller == _OWN_PROCESS:
        # Collecting garbage among the imported libraries slows start-up.
        gc.set_threshold(200_000)
    try:
        escape_unencodable_output()
        _reject_control_characters(sys.argv[1:] if arguments is None else arguments)
        with logs_to_stderr(), raise_on_signals():
            app(args=arguments, standalone_mode=True, obj=caller)
    except DflUnlearnError as error:
        if common.debug:
            raise
        print_error(f"{type(error).__name__}: {printable_lines(str(error))}")
        sys.exit(error.exit_code)
    except StoppedError as stop:
        print_error(printable_lines(str(stop)))
        sys.exit(stop.exit_code)
    except KeyboardInterrupt:
        print_error("interrupted; completed work is not lost")
        sys.exit(130)
    except Exception as error:
        if common.debug:
            raise
        if _is_out_of_memory(error):
            print_error(
                "ResourceError: out of memory "
                f"({printable_lines(str(error)) or 'allocation failed'}); use fewer "
                "peers, a smaller model or smaller block_peers"
            )
            sys.exit(ResourceError.exit_code)
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
            print_error(
                "ResourceError: no space left on the disk; free some space and try "
                "again"
            )
            sys.exit(ResourceError.exit_code)
        if _passed_through_a_protocol(error):
            print_error("".join(traceback.format_exception(error)).rstrip())
            sys.exit(1)
        import platform

        print_error(
            f"internal error: {type(error).__name__}: {printable_lines(str(error))}\n"
            f"Please report it with the command you typed (dfl-unlearn {__version__}, "
            f"Python {platform.python_version()}, {platform.platform()}); --debug "
            "shows the traceback."
        )
        sys.exit(1)
    sys.exit(0)


def _reject_control_characters(arguments: Sequence[str]) -> None:
    """Reject control characters, which an error would echo; tab and newline pass."""
    for word in arguments:
        if any((ord(c) < 32 and c not in "\t\n") or 127 <= ord(c) < 160 for c in word):
            raise InvalidArgumentError(
                f"argument: must have no control characters, got {ascii(word)[:200]}; "
                "type it again"
            )


def _passed_through_a_protocol(error: Exception) -> bool:
    """Return whether an error comes from a protocol, whose author needs its place."""
    frames = traceback.walk_tb(error.__traceback__)
    return any(frame.f_code.co_qualname.endswith(".unlearn") for frame, _ in frames)


def _is_out_of_memory(error: Exception) -> bool:
    """Return whether NumPy or torch failed to allocate memory."""
    return isinstance(error, MemoryError) or (
        isinstance(error, RuntimeError) and "can't allocate memory" in str(error)
    )
