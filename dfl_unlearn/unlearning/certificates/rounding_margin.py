"""The part of a public bound that is reserved for rounding the released model."""

from dfl_unlearn._core.assumption import Assumption

ROUNDING_SHARE = 0.01
"""Fraction of the bound by which rounding may move the model."""


def rounding_assumption(rounding: float) -> Assumption:
    """Return the assumption that bounds the rounding error of the released model."""
    return Assumption(
        name="rounding of the released model",
        value=rounding,
        source="measured",
        note=f"2 ulp times its norm; at most {ROUNDING_SHARE:.0%} of the residual cap, "
        "and included in the sensitivity",
    )
