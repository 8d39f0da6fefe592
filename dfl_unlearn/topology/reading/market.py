"""Reader for adjacency matrices in Matrix Market files.

The values are parsed here because SciPy's reader writes out of bounds if a file has
more values than it declares.

References:
    Boisvert, Pozo and Remington (1996), The Matrix Market exchange formats: initial
    design, NISTIR 5935.
"""

import re
from typing import NoReturn

import numpy as np
from scipy.sparse import coo_array

from dfl_unlearn._base import validate
from dfl_unlearn._base.limits import DENSE_PEERS, check_cap
from dfl_unlearn.errors import InputFileError, TopologyError
from dfl_unlearn.topology.reading.links import Links
from dfl_unlearn.topology.reading.matrix import links_of_matrix
from dfl_unlearn.topology.reading.naming import is_count
from dfl_unlearn.topology.simple import check_size

_HEAD = re.compile(
    r"%%MatrixMarket\s+matrix\s+(coordinate|array)\s+(\w+)\s+([\w-]+)", re.IGNORECASE
)


def read_market(text: str, where: str) -> Links:
    """Parse a Matrix Market file; vertices are named ``1 .. N``, as in the file."""
    head = _HEAD.match(text)
    lines = [line for line in text.splitlines() if line.strip() and line[0] != "%"]
    sizes = lines[0].split() if lines else []
    if head is None:
        _refuse(where, text[:60])
    form, field, symmetry = (word.lower() for word in head.groups())
    if len(sizes) != (3 if form == "coordinate" else 2) or not all(
        map(is_count, sizes)
    ):
        _refuse(where, " ".join(sizes))
    n, columns, count = [*map(int, sizes), 0][:3]
    if n != columns or field == "complex" or symmetry not in {"general", "symmetric"}:
        raise TopologyError(
            f"{where}: must be a square matrix of real numbers, got {n} x {columns}, "
            f"{field} and {symmetry}; give an adjacency matrix"
        )
    check_size(n, count / 2, source=where)
    if form == "array":
        check_cap(DENSE_PEERS, n, where)
    words = " ".join(lines[1:]).split()
    try:
        matrix = _matrix(words, n, count, form, field, symmetry == "symmetric")
    except (ValueError, OverflowError):
        _refuse(where, f"{len(words)} values below {' '.join(sizes)}")
    return links_of_matrix(matrix, where, [str(k + 1) for k in range(n)])


def _matrix(
    words: list[str], n: int, count: int, form: str, field: str, symmetric: bool
) -> coo_array:
    """Build the matrix; raise ``ValueError`` if the values contradict the header."""
    if form == "array":
        columns, rows = np.triu_indices(n) if symmetric else np.indices((n, n))
        rows, columns = rows.reshape(-1), columns.reshape(-1)
        values = np.array(words, dtype=np.float64)
    else:
        width = 2 if field == "pattern" else 3
        table = np.array(words).reshape(count, width)
        rows, columns = table[:, :2].astype(np.int64).T - 1
        values = np.ones(count) if width == 2 else table[:, 2].astype(np.float64)
    if symmetric:
        off = rows != columns
        rows, columns, values = (
            np.concatenate([rows, columns[off]]),
            np.concatenate([columns, rows[off]]),
            np.concatenate([values, values[off]]),
        )
    return coo_array((values, (rows, columns)), shape=(n, n))


def _refuse(where: str, got: str) -> NoReturn:
    raise InputFileError(
        f"{where}: must begin with '%%MatrixMarket matrix', its form and size, and "
        f"have as many values as that says, got {validate.show(got)}; write it with "
        "scipy.io.mmwrite"
    )
