"""The keywords by which a call changes single settings of the default training."""

import difflib
from collections.abc import Mapping
from dataclasses import fields
from typing import Any

from dfl_unlearn._core import validate
from dfl_unlearn.engine.config import ExecutionConfig, LocalSteps, SimulationConfig
from dfl_unlearn.engine.unstated import is_unstated
from dfl_unlearn.errors import InvalidArgumentError, InvalidTypeError

LOCAL_KEYWORDS = ("learning_rate", "batch_size", "optimizer")
"""The fields of ``LocalSteps`` that are keywords of their own."""
KEYWORDS = (*(each.name for each in fields(SimulationConfig)), *LOCAL_KEYWORDS)

_OTHER_NAMES = {"lr": "learning_rate", "fault": "faults"}


def given_settings(
    settings: Mapping[str, Any], config: object = None
) -> dict[str, Any]:
    """Return the keywords that change a setting; None stands for the default.

    The exception is ``batch_size=None``, which is the full batch.

    Raises:
        InvalidTypeError: If a keyword is no setting.
        InvalidArgumentError: If there is a ``config`` too.
    """
    for name, value in settings.items():
        if name not in KEYWORDS:
            raise InvalidTypeError(
                f"{validate.strip_control_chars(name)}: must be an argument or a "
                f"setting of training, got an unexpected keyword argument with "
                f"{validate.safe_repr(value)}; {_remedy_for_unknown(name)}"
            )
    given = {
        name: value
        for name, value in settings.items()
        if (value is not None or name == "batch_size") and not is_unstated(value)
    }
    if config is not None and given:
        name, value = next(iter(given.items()))
        place = f"{name}=..."
        if name in LOCAL_KEYWORDS:
            place = f"local=LocalSteps({place})"
        raise InvalidArgumentError(
            f"{name}: must not be passed together with a config, got "
            f"{validate.safe_repr(value)}; set it in SimulationConfig({place}), or "
            "leave config out and give all settings as keywords"
        )
    return given


def _remedy_for_unknown(name: str) -> str:
    if name in {each.name for each in fields(LocalSteps)}:
        return f"use local=LocalSteps({name}=...), which sets all of the local steps"
    if name in {each.name for each in fields(ExecutionConfig)}:
        return f"give simulate execution=ExecutionConfig({name}=...)"
    if name in _OTHER_NAMES:
        return f"use {_OTHER_NAMES[name]}"
    if near := difflib.get_close_matches(name, KEYWORDS, n=1, cutoff=0.75):
        return f"did you mean {near[0]}?"
    return f"the settings are {', '.join(KEYWORDS)}"
