"""The answer to ``workers=``, which sweeps call ``jobs``."""

from collections.abc import Callable
from functools import wraps

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidTypeError


def suggesting_jobs[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Make a function reject the argument ``workers`` with the name to use."""

    @wraps(function)
    def checked(*args: P.args, **kwargs: P.kwargs) -> T:
        if "workers" in kwargs:
            count = validate.safe_repr(kwargs["workers"])
            raise InvalidTypeError(
                f"workers: must not be passed to {function.__name__}, got {count}; "
                f"use jobs={count} to run cases in parallel"
            )
        return function(*args, **kwargs)

    return checked
