"""Validation of the hyperparameters that many protocols share."""

from dataclasses import fields
from typing import Any, Literal, get_args, get_origin

from dfl_unlearn._core import validate
from dfl_unlearn._core.run_size_limits import MAX_ROUNDS
from dfl_unlearn.errors import InvalidHyperparameterError, InvalidPrivacyParameterError


def check_epsilon_and_delta(epsilon: float, delta: float) -> None:
    """Validate the privacy parameters."""
    wrong = InvalidPrivacyParameterError
    validate.number(epsilon=epsilon, above=0, error=wrong)
    validate.number(delta=delta, above=0, below=1, error=wrong)


def check_choices(protocol: object, kind: Any) -> None:
    """Validate the fields that the dataclass ``kind`` types as literals or bools."""
    for field in fields(kind):
        value = {field.name: getattr(protocol, field.name)}
        if field.type is bool:
            validate.of_type(bool, **value)
        elif get_origin(field.type) is Literal:
            validate.one_of(get_args(field.type), **value)


def check_round_counts(*, at_least: int = 0, **named: Any) -> None:
    """Validate hyperparameters that are numbers of rounds."""
    wrong = InvalidHyperparameterError
    validate.integer(at_least=at_least, at_most=MAX_ROUNDS, error=wrong, **named)
