"""Why a protocol has no result: it refused, it failed numerically, or it crashed."""

import traceback

from dfl_unlearn import errors
from dfl_unlearn._core.notes import Note

NOT_APPLICABLE, FAILED = "not applicable", "failed"
"""The kinds and short forms of a reason."""
MISSING = "missing"
"""The kind of the note on missing results."""
ENDED = "stream-ended"
"""The kind of the reason why a protocol did not serve a whole stream."""
REFERENCE_ENDED = "reference-ended"
"""The kind of the note on a stream that the reference did not serve to its end."""
NOT_RUN = Note("not run yet", "not-run")
_REFUSALS = (
    errors.MissingNeedError,
    errors.RefusedError,
    errors.UnsupportedModelError,
    errors.UnsupportedRequestError,
)
_BAD_ARGUMENTS = (errors.InvalidArgumentError, errors.TopologyError)
_DELIBERATE = (*_REFUSALS, *_BAD_ARGUMENTS, errors.NumericalError)


def is_crash(error: BaseException) -> bool:
    """Return whether an error is a fault, rather than a protocol's own verdict.

    A protocol may refuse with an ``InvalidArgumentError``. The same error is a crash if
    the package raised it because a user's code called it wrongly.
    """
    if not isinstance(error, _BAD_ARGUMENTS):
        return not isinstance(error, _DELIBERATE)
    packages = [
        frame.f_globals.get("__name__", "").partition(".")[0]
        for frame, _ in traceback.walk_tb(error.__traceback__)
    ]
    callers = set(packages) - {"dfl_unlearn", "contextlib", "functools", "torch"}
    return bool(callers) and packages[-1] == "dfl_unlearn"


def is_refusal(error: BaseException) -> bool:
    """Return whether an error says that a protocol does not apply."""
    return not is_crash(error) and not isinstance(error, errors.NumericalError)


def error_class(error: BaseException) -> str:
    """Return the name of an error's class, or of the package's that it extends."""
    ours = (c for c in type(error).__mro__ if c.__module__ == errors.__name__)
    return next(ours, type(error)).__name__


def is_deliberate(error: str) -> bool:
    """Return whether an error class, by name, is a refusal or a numerical failure."""
    return _is_named_subclass(error, _DELIBERATE)


def missing_reason(error: str, message: str, *, crashed: bool = False) -> Note:
    """Return ``Row.reason`` for an error, given by the name of its class."""
    if _is_named_subclass(error, _REFUSALS + _BAD_ARGUMENTS) and not crashed:
        return Note(f"{NOT_APPLICABLE}: {message}", NOT_APPLICABLE, NOT_APPLICABLE)
    return Note(f"{FAILED}: {error}: {message}", FAILED, FAILED)


def _is_named_subclass(name: str, classes: tuple[type, ...]) -> bool:
    kind = getattr(errors, name, None)
    return isinstance(kind, type) and issubclass(kind, classes)


def missing_note(method: str, reason: str, runs: int = 0) -> Note:
    """Return the note on a protocol that lacks results, but has ``runs`` others."""
    reason = Note.of(reason)
    if runs and reason.kind != ENDED:
        verb = "" if reason.kind == FAILED else "is "
        text = f"{method} has only {runs} of its runs; another {verb}{reason}"
    elif reason.kind == NOT_APPLICABLE:
        text = f"{method} rejected the request{reason.advice}"
    else:
        text = f"{method} {reason}"
    return Note(text, MISSING)
