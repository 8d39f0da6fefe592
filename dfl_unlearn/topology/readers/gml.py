"""Reader for GML files, which validates them before NetworkX parses them."""

import re

import networkx as nx

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InputFileError, InputTooLargeError
from dfl_unlearn.topology.readers.graphml_gexf import MAX_DEPTH, reject_undeclared_node
from dfl_unlearn.topology.simple_graph import check_graph_size

_TOKEN = re.compile(r'"[^"]*"|#[^\n]*|[\[\]]|[^\s\[\]"#]+')
_LINE_END = re.compile(r"\s*[\r\n]\s*")
_WORD = re.compile(
    r"[A-Za-z]\w*|[+-]?\d+|[+-]?(?:\d*\.\d+|\d+\.\d*|INF)(?:[Ee][+-]?\d+)?", re.ASCII
)
_UNDECLARED = re.compile(r"edge #(\d+) has undefined (?:source|target) (.+)", re.S)
_GRAPH = re.compile(r"\bgraph\s*\[")


def read_gml(text: str, where: str) -> nx.Graph:
    """Return the graph of a GML file."""
    if '"' in text:  # NetworkX reads line by line
        text = _TOKEN.sub(lambda found: _LINE_END.sub(" ", found[0]), text)
    depth = 0
    for token in _TOKEN.finditer(text):
        depth += {"[": 1, "]": -1}.get(token[0], 0)
        # NetworkX would read 1e3 as the number 1 followed by a key e3.
        if token[0][0] not in '"#[]' and not _WORD.fullmatch(token[0]):
            raise InputFileError(
                f"{where}: must hold keys, numbers and strings separated by spaces, "
                f"got {validate.safe_repr(token[0])}; write numbers as 12 or 0.5e3"
            )
        if depth > MAX_DEPTH:
            raise InputTooLargeError(
                f"{where}: must have at most {MAX_DEPTH} levels, got more; "
                "simplify the file"
            )
    counts = [len(re.findall(rf"\b{tag}\s*\[", text)) for tag in ("node", "edge")]
    check_graph_size(*counts, source=where)
    try:
        return _parse_gml(text)
    except (
        nx.NetworkXError,
        ArithmeticError,
        AttributeError,
        LookupError,
        TypeError,
        ValueError,
    ) as error:
        if found := _UNDECLARED.fullmatch(str(error)):
            reject_undeclared_node(where, f"#{found[1]}", found[2])
        raise InputFileError(
            f"{where}: cannot be read as GML "
            f"({validate.strip_control_chars(str(error))[:200]}); save the graph again "
            "as GraphML"
        ) from error


def _parse_gml(text: str) -> nx.Graph:
    try:
        return nx.parse_gml(text.splitlines(), label="id")
    except nx.NetworkXError as error:
        if "is duplicated" not in str(error) or "node" in str(error):
            raise
        # igraph does not declare that a graph has parallel edges.
        marked = _GRAPH.sub("graph [ multigraph 1", text, count=1)
        return nx.parse_gml(marked.splitlines(), label="id")
