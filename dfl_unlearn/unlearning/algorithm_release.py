"""The release whose algorithms the protocols use.

An attempt stores the number of its release (see ``RELEASE``), and is resumed and
replayed within ``algorithms_of`` that release. So are the further cases of a sweep.
A protocol reads it only to resolve its ``chosen_options``, never in its steps.
"""

from contextlib import AbstractContextManager
from contextvars import ContextVar

from dfl_unlearn._core.context_variables import temporarily_set
from dfl_unlearn._core.settings_serialization import RELEASE

VERSION_0_3 = 4
VERSION_0_4 = 5
VERSION_0_5 = 6
VERSION_0_6 = 7
VERSION_0_7 = 8

_ACTIVE: ContextVar[int] = ContextVar("release of the algorithms", default=RELEASE)


def algorithms_of(release: int) -> AbstractContextManager[None]:
    """Make protocols use the algorithms of a release."""
    return temporarily_set(_ACTIVE, release)


def active_release() -> int:
    """Return the release whose algorithms are in use."""
    return _ACTIVE.get()


def uses_algorithms_of_0_3() -> bool:
    """Return whether protocols must compute as version 0.3.0 or an earlier one did."""
    return active_release() <= VERSION_0_3
