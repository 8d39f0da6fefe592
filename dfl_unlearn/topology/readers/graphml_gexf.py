"""Readers for untrusted GraphML and GEXF files.

The file is decoded like any other text, whatever it declares, so that the safety scan
and NetworkX see the same text. Entity expansion and external references are rejected
before NetworkX parses the file. Defects that NetworkX repairs silently, such as an
undeclared endpoint or a NaN weight, are errors.
"""

import io
import re
from collections.abc import Callable
from functools import partial
from typing import NoReturn
from xml.parsers import expat

import networkx as nx

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.text_file import decode
from dfl_unlearn.errors import (
    InputFileError,
    InputTooLargeError,
    TopologyError,
    UnsafeFormatError,
)
from dfl_unlearn.topology.positions import node_position
from dfl_unlearn.topology.readers.edge_arrays import (
    check_weight,
    format_edge,
    try_parse_float,
)
from dfl_unlearn.topology.simple_graph import check_graph_size

MAX_ELEMENTS = 20_000_000
MAX_DEPTH = 32

_DECLARATION = re.compile(r"\A\s*(?:<\?xml\s[^>]*>\s*)?")


def read_graphml(data: bytes, where: str) -> nx.Graph:
    """Parse the bytes of a GraphML file."""
    return _read_xml_graph(data, where, "GraphML", nx.read_graphml)


def read_gexf(data: bytes, where: str) -> nx.Graph:
    """Parse the bytes of a GEXF file, dropping colours and times."""
    graph = _read_xml_graph(data, where, "GEXF", nx.read_gexf)
    for attributes in graph.nodes.values():
        if "viz" in attributes and (point := node_position(attributes)):
            attributes["x"], attributes["y"] = point
    for known in (graph.nodes.values(), graph.edges.values()):
        for attributes in known:
            for key, value in list(attributes.items()):
                if not isinstance(value, str | int | float):
                    del attributes[key]
    return graph


def _read_xml_graph(
    data: bytes, where: str, kind: str, read: Callable[[io.BytesIO], nx.Graph]
) -> nx.Graph:
    text = _DECLARATION.sub("", decode(data, where)).encode()
    scan = _XmlValidator(where, kind)
    scan.scan(text)
    try:
        graph = read(io.BytesIO(text))
    except (
        nx.NetworkXError,
        SyntaxError,  # a prefix without a namespace
        RuntimeError,  # a bare raise on an unknown attribute class
        ArithmeticError,
        AttributeError,
        LookupError,
        TypeError,
        ValueError,
    ) as error:
        raise InputFileError(
            f"{where}: cannot be read as {kind} "
            f"({validate.strip_control_chars(str(error))[:200]}); save the graph again "
            "as GraphML"
        ) from error
    # NetworkX silently skips elements of other namespaces.
    seen = graph.number_of_nodes(), graph.number_of_edges()
    if seen != (len(scan.nodes), scan.edges):
        raise InputFileError(
            f"{where}: must have all nodes and edges in {kind}'s namespace, got "
            f"{seen[0]} of {len(scan.nodes)} nodes and {seen[1]} of {scan.edges} edges "
            "there; save the graph again as GraphML"
        )
    return graph


class _XmlValidator:
    """A single expat pass that rejects unsafe or malformed XML graphs."""

    def __init__(self, where: str, kind: str) -> None:
        self.where = where
        self.kind = kind
        self.elements = 0
        self.depth = 0
        self.graphs = 0
        self.default = ""
        self.edges = 0
        self.nodes: set[str] = set()
        self.ends: dict[
            str, tuple[str, str]
        ] = {}  # endpoint -> first edge that uses it
        self.weight_keys: set[str] = set()
        self.edge: tuple[str, str] | None = None
        self.weight: list[str] | None = None

    def scan(self, data: bytes) -> None:
        parser = expat.ParserCreate()
        parser.buffer_text = True
        reject = self._reject_markup
        parser.StartDoctypeDeclHandler = partial(reject, "document type declarations")
        parser.EntityDeclHandler = partial(reject, "entity declarations")
        parser.ProcessingInstructionHandler = partial(reject, "processing instructions")
        parser.StartElementHandler = self._on_start_element
        parser.EndElementHandler = self._on_end_element
        parser.CharacterDataHandler = self._on_text
        try:
            parser.Parse(data, True)
        except (expat.ExpatError, LookupError) as error:  # such as an unknown encoding
            raise InputFileError(
                f"{self.where}: must be well-formed XML, got an error ({error}); "
                f"save the graph again as {self.kind}"
            ) from error
        if self.graphs != 1:
            raise TopologyError(
                f"{self.where}: must hold one graph, got {self.graphs}; "
                "keep one graph, without nested ones"
            )
        if self.kind == "GraphML" and self.default not in ("directed", "undirected"):
            raise TopologyError(
                f"{self.where}: edgedefault must be directed or undirected, got "
                f"{validate.safe_repr(self.default)}; set it to one of these"
            )
        check_graph_size(len(self.nodes), self.edges, source=self.where)
        for end, (u, v) in self.ends.items():
            if end not in self.nodes:
                reject_undeclared_node(self.where, format_edge(u, v), end)

    def _reject_markup(self, what: str, *_: object) -> NoReturn:
        raise UnsafeFormatError(
            f"{self.where}: {what} are not allowed; remove them from the file"
        )

    def _on_start_element(self, name: str, attributes: dict[str, str]) -> None:
        self.elements += 1
        self.depth += 1
        if self.elements > MAX_ELEMENTS or self.depth > MAX_DEPTH:
            raise InputTooLargeError(
                f"{self.where}: must have at most {MAX_ELEMENTS} elements and "
                f"{MAX_DEPTH} levels, got more; simplify the file"
            )
        tag = name.rpartition(":")[2]
        if tag == "graph":
            self.graphs += 1
            self.default = attributes.get("edgedefault", "")
        elif tag == "key" and attributes.get("attr.name") == "weight":
            self.weight_keys.add(attributes.get("id", ""))
        elif tag == "node":
            node = attributes.get("id", "")
            if node in self.nodes:
                raise TopologyError(
                    f"{self.where}: node {validate.safe_repr(node)} is declared twice; "
                    "give every node its own id"
                )
            self.nodes.add(node)
        elif tag == "edge":
            # NetworkX reads a mutual edge of GEXF as two arcs.
            self.edges += 1 + (attributes.get("type") == "mutual")
            self.edge = attributes.get("source", ""), attributes.get("target", "")
            for end in self.edge:
                self.ends.setdefault(end, self.edge)
            if self.kind == "GEXF" and "weight" in attributes:
                self._check_edge_weight(attributes["weight"])
        elif tag == "data" and self.edge and attributes.get("key") in self.weight_keys:
            self.weight = []

    def _on_text(self, text: str) -> None:
        if self.weight is not None:
            self.weight.append(text)

    def _on_end_element(self, name: str) -> None:
        self.depth -= 1
        tag = name.rpartition(":")[2]
        if tag == "data" and self.weight is not None and self.edge:
            self._check_edge_weight("".join(self.weight).strip())
            self.weight = None
        elif tag == "edge":
            self.edge = None

    def _check_edge_weight(self, weight: str) -> None:
        assert self.edge is not None
        check_weight(try_parse_float(weight), format_edge(*self.edge), self.where)


def reject_undeclared_node(where: str, edge: str, node: str) -> NoReturn:
    """Raise ``TopologyError`` for an edge to an undeclared vertex."""
    name = validate.strip_control_chars(str(node))[:200]
    raise TopologyError(
        f"{where}: edge {edge}: node {name!r} is not declared; declare it as a node "
        "or correct the edge"
    )
