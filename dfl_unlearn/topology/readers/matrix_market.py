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

from dfl_unlearn._core import validate
from dfl_unlearn._core.run_size_limits import DENSE_PEERS, check_limit
from dfl_unlearn.errors import InputFileError, TopologyError
from dfl_unlearn.topology.readers.adjacency_matrix import edges_from_matrix
from dfl_unlearn.topology.readers.edge_arrays import EdgeArrays
from dfl_unlearn.topology.readers.node_name_order import is_count
from dfl_unlearn.topology.simple_graph import check_graph_size

_HEAD = re.compile(
    r"\s*%+\s*MatrixMarket\s+matrix\s+(coordinate|array)\s+(\w+)\s+([\w-]+)",
    re.IGNORECASE,
)


def read_matrix_market(text: str, where: str) -> EdgeArrays:
    """Parse a Matrix Market file; vertices are named ``1 .. N``, as in the file."""
    head = _HEAD.match(text)
    lines = [line for line in text.splitlines() if line.lstrip()[:1] not in "%"]
    sizes = lines[0].split() if lines else []
    if head is None:
        _raise_format_error(where, text[:60])
    form, field, symmetry = (word.lower() for word in head.groups())
    if len(sizes) != (3 if form == "coordinate" else 2) or not all(
        map(is_count, sizes)
    ):
        _raise_format_error(where, " ".join(sizes))
    n, columns, count = [*map(int, sizes), 0][:3]
    if n != columns or field == "complex" or symmetry not in {"general", "symmetric"}:
        raise TopologyError(
            f"{where}: must be a square matrix of real numbers, got {n} x {columns}, "
            f"{field} and {symmetry}; give an adjacency matrix"
        )
    check_graph_size(n, count / 2, source=where)
    if form == "array":
        check_limit(DENSE_PEERS, n, where)
    words = " ".join(lines[1:]).split()
    try:
        matrix = _build_matrix(words, n, count, form, field, symmetry == "symmetric")
    except ValueError, OverflowError:
        _raise_format_error(where, f"{len(words)} values below {' '.join(sizes)}")
    return edges_from_matrix(matrix, where, [str(k + 1) for k in range(n)])


def _build_matrix(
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


def _raise_format_error(where: str, got: str) -> NoReturn:
    raise InputFileError(
        f"{where}: must begin with '%%MatrixMarket matrix', its form and size, and "
        f"have as many values as that says, got {validate.safe_repr(got)}; write it "
        "with scipy.io.mmwrite"
    )
