"""Rules by which the model of a stored run differs from a new one.

A run keeps its rules when it is opened, trained further or retrained, so that it keeps
its meaning. A new model has none.

A user's module carries its own rules as a mark:

- ``first-output``: the first element of a tuple is the logits.
- ``mean-of-sample-losses``: a batch's loss is the mean of its unreduced losses.
- ``training-mode-for-dropout-only``: other modules train in evaluation mode.
- ``adapters-as-plain-layers``: fresh adapters are drawn like any other layer.
- ``unconfigured-adapters``: fresh adapters ignore their configuration.
- ``soft-labels-as-numbers``: soft labels are not scored by accuracy.
- ``renumbered-labels``: labels stay renumbered under a head with an output for each
  original one.
- ``unused-statistics``: the unused buffers of instance normalization are running
  statistics.

The others belong to the model:

- ``accuracy-score``: any outputs count as class scores.
- ``loss-score``: a truncated loss hides class scores.
- ``scaled-aggregation``: personal layers and running statistics are scaled like other
  updates, and the weights of sampled clients are not normalized.
- ``whole-batches``: a language model takes each gradient in one pass.
- ``random-start``: it begins at drawn parameters, or with a fresh adapter.
- ``literal-inputs`` and ``manual-inputs``: see ``language.input_rules``.
"""

import copy
from collections.abc import Collection
from typing import Literal, get_args

from torch import nn

ModuleRule = Literal[
    "first-output",
    "mean-of-sample-losses",
    "training-mode-for-dropout-only",
    "adapters-as-plain-layers",
    "unconfigured-adapters",
    "soft-labels-as-numbers",
    "renumbered-labels",
    "unused-statistics",
]
InputRule = Literal["literal-inputs", "manual-inputs"]
Rule = Literal[
    ModuleRule,
    InputRule,
    "accuracy-score",
    "loss-score",
    "scaled-aggregation",
    "whole-batches",
    "random-start",
]

RULES_MARK = "_dfl_unlearn_rules"


def with_module_rules(module: nn.Module, rules: Collection[Rule]) -> nn.Module:
    """Return a shallow copy of a module that also follows those rules that fit it."""
    marked = copy.copy(module)
    own = frozenset(rules).intersection(get_args(ModuleRule))
    vars(marked)[RULES_MARK] = rules_of(module) | own
    return marked


def rules_of(module: nn.Module) -> frozenset[Rule]:
    """Return the rules with which a module is marked."""
    return frozenset(vars(module).get(RULES_MARK, ()))
