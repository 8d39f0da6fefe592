"""Rules by which the data of a stored run are read otherwise than new data.

A folder holds fingerprints instead of samples, so only the same reading gives them
back. The dataset ``table`` and the partition ``lists`` take these rules as ``_rules``:

- ``unchecked-cells``: hexadecimal codes are numbers, dates are categories, and the
  first row that contains the columns' names or numbers is the header.
- ``guessed-types``: each column's type is guessed from its cells, and none is scaled.
- ``row-number-features``: a column that only numbers the rows is a feature.
- ``centred-targets``: a regression's targets keep their units, and are centred only if
  they are far from 0. A learning rate that suits them would not suit standardized ones.
- ``partial-tables``: a Parquet folder has the columns of its first file, and two stray
  quotation marks in a CSV file make one cell of the rows between them.
- ``sorted-lists``: the indices are sorted, and count in the training set instead of the
  source.
"""

from collections.abc import Callable, Mapping
from typing import Any, Literal
from weakref import WeakKeyDictionary

TableRule = Literal[
    "unchecked-cells",
    "guessed-types",
    "row-number-features",
    "centred-targets",
    "partial-tables",
]
ListRule = Literal["sorted-lists"]

Reader = Callable[[Mapping[str, Any], Mapping[str, Any]], Any]
"""Builds a ``PeerData`` again, with further options of the table and the partition."""

READERS: WeakKeyDictionary[object, Reader] = WeakKeyDictionary()
"""The reader of each ``PeerData`` from a table or a file, for a stored run."""
