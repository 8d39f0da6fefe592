"""Graphs from adjacency matrices, given as arrays, array files or text tables.

A nonzero entry (i, j) is an edge from i to j, and a symmetric matrix is an undirected
graph. Entries other than one are kept as edge weights.
"""

from collections.abc import Hashable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from scipy.sparse import coo_array, csc_array, csr_array, issparse

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.array_file import read_arrays
from dfl_unlearn._core.run_size_limits import DENSE_PEERS, check_limit
from dfl_unlearn.errors import (
    DflUnlearnError,
    InputFileError,
    InvalidArgumentError,
    InvalidTypeError,
)
from dfl_unlearn.topology.readers.edge_arrays import EdgeArrays
from dfl_unlearn.topology.readers.node_name_order import is_count, is_number
from dfl_unlearn.topology.readers.text_table import TextRows
from dfl_unlearn.topology.simple_graph import check_graph_size

type Matrix = Any  # a NumPy array or a SciPy sparse array or matrix


def edges_from_matrix(
    matrix: Matrix, where: str, names: Sequence[Hashable] | None = None
) -> EdgeArrays:
    """Return the edges of a dense or sparse ``(N, N)`` adjacency matrix."""
    if matrix.ndim != 2 or matrix.dtype.kind not in "biuf":
        raise InvalidTypeError(
            f"{where}: must be a square matrix of numbers, one row per peer, got "
            f"{matrix.ndim} dimensions of type {matrix.dtype}"
        )
    n = matrix.shape[0]
    if matrix.shape[1] != n:
        hint = "; make a graph of pairs with networkx.Graph(pairs.tolist())"
        raise InvalidArgumentError(
            f"{where}: must be a square adjacency matrix, one row per peer, got shape "
            f"{tuple(matrix.shape)}{hint if matrix.shape[1] in (2, 3) else ''}"
        )
    check_graph_size(n, 0, source=where)
    native = matrix.dtype.isnative and matrix.dtype != np.float16  # as SciPy needs
    entries = csr_array(matrix if native else matrix.astype(np.float64))
    if issparse(matrix):
        entries = entries.copy()
        entries.sum_duplicates()
    entries.eliminate_zeros()
    check_graph_size(n, entries.nnz / 2, source=where)
    values = entries.data
    places = coo_array(entries)
    tails, heads = (axis.astype(np.int64) for axis in places.coords)
    weighted = bool((values != 1).any())
    links = EdgeArrays(
        names=list(names) if names is not None else list(range(n)),
        tails=tails,
        heads=heads,
        attributes=[{"weight": weight} for weight in values.tolist()]
        if weighted
        else None,
        directed=bool((entries != entries.T).nnz),
        matrix=entries,
    )
    return links if links.directed else links.select_edges(tails <= heads)


def read_array_file(path: Path, where: str, max_bytes: int) -> EdgeArrays:
    """Read one dense matrix, or a sparse one written by ``scipy.sparse.save_npz``."""
    arrays = read_arrays(path, max_load_bytes=max_bytes, any_plain_type=True)
    if len(arrays) == 1:
        return edges_from_matrix(arrays.popitem()[1], where)
    try:
        form, shape = arrays["format"].astype(str).item(), arrays["shape"].tolist()
        check_graph_size(max(map(int, shape)), 0, source=where)
        if form == "coo":
            places = arrays["row"], arrays["col"]
            matrix = coo_array((arrays["data"], places), shape=tuple(shape))
        else:
            parts = arrays["data"], arrays["indices"], arrays["indptr"]
            matrix = {"csr": csr_array, "csc": csc_array}[form](parts, tuple(shape))
            matrix.check_format(full_check=True)  # SciPy trusts the indices
    except DflUnlearnError:
        raise
    except (LookupError, OverflowError, TypeError, ValueError) as error:
        raise InputFileError(
            f"{where}: must hold one matrix, dense or in CSR, CSC or COO form, got the "
            f"arrays {validate.safe_repr(sorted(arrays))}; write it with numpy.save, "
            "or with scipy.sparse.save_npz(path, matrix.tocsr())"
        ) from error
    return edges_from_matrix(matrix, where)


def try_parse_matrix(table: TextRows) -> EdgeArrays | None:
    """Parse a table as an adjacency matrix, with optional names; None if not one."""
    cells, (height, width) = table.cells, table.cells.shape
    if height not in (width, width + 1) or width < 2:
        return None
    top, side = list(cells[0]), list(cells[1:, 0])
    above = top[1:] if top[-1] else top[:-1]  # R leaves out the corner
    is_framed = height == width > 2 and not is_number(top[0])
    if is_framed and sorted(set(side)) == sorted(above):
        names, cells = side, cells[1:, [1 + above.index(name) for name in side]]
    elif is_framed and not top[0] and not any(map(is_number, side)):
        row = next((k for k, name in enumerate(side, 1) if name not in above), 0)
        needed = "a row of a matrix with the same row and column names"
        table.reject(row, needed, "make them equal, or name columns source and target")
    elif height == width:
        names = [str(k) for k in range(width)]
    elif width > 2 and len(set(top)) == width:
        names, cells = top, cells[1:]
    else:
        return None
    check_limit(DENSE_PEERS, len(cells), table.where)
    values = table.numbers(cells)
    values[cells == "True"], values[cells == "False"] = 1.0, 0.0
    # Empty cells are zeros, unless the file writes some of its zeros.
    diagonal = np.eye(len(cells), dtype=bool)
    if table.separator is not None:
        values[(cells == "") & (diagonal | values[~diagonal].all())] = 0.0
    if np.isnan(values).any():
        if len(cells) < width and not top[0]:  # only a matrix has an empty corner
            is_wrong = np.r_[False, np.isnan(values).any(axis=1)]
            table.refuse(is_wrong, "a row of a matrix", "write a number in each cell")
        return None
    # A few rows of whole numbers may be an edge list too.
    is_symmetric = np.array_equal(values, values.T)
    if height > width and width < 5 and values.diagonal().any() and not is_symmetric:
        pairs = {frozenset(x) for x in table.cells[:, :2] if all(map(is_count, x))}
        if sum(len(pair) == 2 for pair in pairs) == height:
            return None
    is_mixing_matrix = values.max() <= 1 and (values[:, :2] % 1).any()
    has_weights = width == len(cells) == 3 and values[:, 2].all()
    if (width == 2 or has_weights) and not (is_mixing_matrix and height == width):
        if height == 3 and is_symmetric:
            remedy = "add the header source,target,weight, or names around the matrix"
            table.reject(0, "a matrix or an edge list, not both", remedy)
        return None
    return edges_from_matrix(values, table.where, names)
