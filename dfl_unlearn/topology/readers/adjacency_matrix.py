"""Graphs from adjacency matrices, given as arrays, array files or text tables.

A nonzero entry (i, j) is an edge from i to j, and a symmetric matrix is an undirected
graph. Entries other than one are kept as edge weights.
"""

import itertools
from collections.abc import Hashable, Sequence
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import coo_array, csc_array, csr_array, issparse

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.array_file import read_arrays
from dfl_unlearn._core.run_size_limits import DENSE_PEERS, check_limit
from dfl_unlearn.errors import (
    DflUnlearnError,
    InputFileError,
    InvalidArgumentError,
    InvalidTypeError,
    TopologyError,
)
from dfl_unlearn.topology.readers.edge_arrays import EdgeArrays
from dfl_unlearn.topology.readers.node_name_order import is_count, is_number
from dfl_unlearn.topology.readers.text_table import BLANKS, TextTable, reject_line
from dfl_unlearn.topology.rounding import sums_to_one
from dfl_unlearn.topology.simple_graph import check_graph_size

Matrix: TypeAlias = Any  # a NumPy array or a SciPy sparse array or matrix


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


def try_parse_matrix(table: TextTable, where: str) -> EdgeArrays | None:
    """Parse a table as an adjacency matrix, with optional names; None if not one."""
    width, height = len(table.columns), len(table.lines)
    if width == height <= 3 and (weights := _small_mixing_matrix(table)) is not None:
        return edges_from_matrix(weights, where)
    if width < 3 or height not in (width, width + 1):
        return None
    if table.separator == BLANKS and table.widths[1:].min() < width:
        return None  # a space-separated table has no empty cells
    top = [column[0] for column in table.columns]
    side = table.columns[0][1:]
    cells = [column[1:] for column in table.columns]
    above = top[1:] if top[-1] else top[:-1]  # R leaves out the corner
    framed = not is_number(top[0]) and _are_distinct_names(side)
    if height == width and framed and set(side) == set(above):
        place = {name: k for k, name in enumerate(above, start=1)}
        names, cells = side, [cells[place[name]] for name in side]
    elif (
        height == width
        and not top[0]
        and _are_distinct_names(side)
        and _are_distinct_names(above)
    ):
        _reject_mismatched_names(table, side, above, where)
        return None
    elif height == width:
        if table.separator == BLANKS and table.widths[0] < width:
            return None
        names, cells = [str(k) for k in range(width)], table.columns
    elif len(set(top)) == width:
        names = top
    else:
        return None
    check_limit(DENSE_PEERS, len(cells), where)
    values = _parse_numeric_cells(cells, comma=table.separator in ";\t")
    if values is None:
        return None
    is_unlike_matrix = values.diagonal().any() and not np.array_equal(values, values.T)
    if height > width and is_unlike_matrix and _rows_are_distinct_edges(table):
        return None
    if width == 3 and len(cells) == 3 and (values[:, 2] > 0).all():
        if height == width and np.array_equal(values, values.T):
            raise TopologyError(
                f"{where}: must be a matrix or an edge list, got 3 rows that are "
                "both; add a header such as source,target,weight, or names around "
                "the matrix"
            )
        return None
    return edges_from_matrix(values, where, names)


def _rows_are_distinct_edges(table: TextTable) -> bool:
    """Return whether each row, even the first, begins with its own pair of integers."""
    pairs = set(map(frozenset, zip(*table.columns[:2], strict=True)))
    return len(table.columns) <= 4 and len(table.lines) == sum(
        len(pair) == 2 and all(map(is_count, pair)) for pair in pairs
    )


def _small_mixing_matrix(table: TextTable) -> NDArray[np.float64] | None:
    """Return a stochastic matrix whose fractions an edge list would take for names."""
    values = _parse_numeric_cells(table.columns, comma=table.separator in ";\t")
    if values is None or not ((values >= 0) & (values <= 1)).all():
        return None
    stochastic = any(sums_to_one(csr_array(values), axis) for axis in (0, 1))
    return values if stochastic and (values[:, :2] % 1).any() else None


def _are_distinct_names(texts: list[str]) -> bool:
    """Return whether the strings are non-empty and distinct."""
    return all(texts) and len(set(texts)) == len(texts)


def _reject_mismatched_names(
    table: TextTable, side: list[str], above: list[str], where: str
) -> None:
    """Reject a matrix whose row and column names differ; ignore other tables."""
    cells = [column[1:] for column in table.columns[1:]]
    if _parse_numeric_cells(cells, comma=table.separator in ";\t") is None:
        return
    one, two = next(
        pair for pair in zip(side, above, strict=True) if len(set(pair)) > 1
    )
    reject_line(
        where,
        table.lines[1 + side.index(one)],
        "a row of a matrix with the same row and column names",
        f"{one} for {two}",
        "make them equal, or name the columns of an edge list source and target",
    )


def _parse_numeric_cells(
    columns: list[list[str]], *, comma: bool
) -> NDArray[np.float64] | None:
    """Parse numeric cells; empty ones are zeros unless explicit zeros also occur."""
    texts = set(itertools.chain.from_iterable(columns))
    values = {"True": 1.0, "False": 0.0}
    for text in texts - {"", *values}:
        try:
            values[text] = float(text.replace(",", ".") if comma else text)
        except ValueError:
            return None
    if "" in texts:
        others = [
            text
            for i, column in enumerate(columns)
            for j, text in enumerate(column)
            if i != j
        ]
        if "" in others and any(values.get(text) == 0.0 for text in others):
            return None
        values[""] = 0.0
    return np.array([[values[text] for text in column] for column in columns]).T
