"""What is to be forgotten: samples of a peer, a class, a whole peer, parts of a graph.

A request says what goes and what retraining would mean; how private the forgetting
must be (epsilon, delta, scope) belongs to the protocol. Rows are named by their local
index: row k of peer i is stored row ``offsets[i] + k`` whatever was forgotten before.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Literal, TypedDict, Unpack, cast, get_args

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._base import naming, validate
from dfl_unlearn.data.requests.items import (
    check_against,
    check_range,
    check_rows,
    sorted_edges,
    sorted_rows,
)
from dfl_unlearn.data.requests.text import request_call
from dfl_unlearn.errors import (
    InvalidArgumentError,
    InvalidForgetSetError,
    UnsupportedRequestError,
)
from dfl_unlearn.rng import RngTree

if TYPE_CHECKING:
    from dfl_unlearn.data.peers import PeerData

RowKind = Literal["samples", "class", "peer"]
GraphKind = Literal["nodes", "node_features", "edges", "subgraph"]
ForgetKind = Literal[RowKind, GraphKind]
Normalization = Literal["local_mean", "fixed"]
Departure = Literal["relay", "leave"]


class RequestOptions(TypedDict, total=False):
    """Fields that every kind of request may set."""

    normalization: Normalization
    adaptive: bool
    reason: str
    request_id: str


@dataclass(frozen=True, kw_only=True)
class ForgetRequest:
    """What is to be forgotten, and what training without it would mean.

    Attributes:
        kind: ``samples`` (rows of one peer), ``class`` (all rows of a class), ``peer``
            (all rows of a peer); of a peer's graph ``nodes``, ``node_features``,
            ``edges`` or ``subgraph`` (nodes and edges).
        peers: Owners of the data, ascending; filled by ``resolve`` for a class. Owners
            given by the names of their vertices stand last, as text, until
            ``numbered`` has looked them up in a network.
        items: Per owner its local row indices, or its graph's nodes, ascending; empty
            for ``peer`` and ``edges`` and until ``resolve`` has filled them.
        class_id: The class to forget, for kind ``class``.
        fraction: Share of the peer's rows in (0, 1], for ``samples`` without indices.
        seed: Of the draw that a fraction asks for.
        normalization: ``local_mean``: the peer's objective averages over what is
            left; ``fixed``: the sum over what is left keeps the old divisor.
        adaptive: Whether it was chosen after seeing released models; lowers the
            certificate's status.
        reason: ``privacy``, ``mislabel``, ``backdoor`` or free text; never changes
            the mathematics.
        request_id: Name on disk and in noise keys; empty until it is filled.
        coalesced: Of requests that ``coalesce`` put together, their ids; kind
            ``samples`` then, with all rows that go, of one owner or several.
        edges: Edges of the owner's graph as pairs ``(u, v)`` with u < v, ascending.
        feature_dims: For ``node_features`` the dimensions that go, ascending; None is
            all of them.
        departure: For ``peer``: ``relay``, it goes on passing others' models along, or
            ``leave``, it is taken out of the network with its links.

    Example:
        >>> ForgetRequest.samples(peer=3, indices=[5, 2]).items
        ((2, 5),)
    """

    kind: ForgetKind
    peers: tuple[int, ...] = ()
    items: tuple[tuple[int, ...], ...] = ()
    class_id: int | None = None
    fraction: float | None = None
    seed: int = 0
    normalization: Normalization = "local_mean"
    adaptive: bool = False
    reason: str = ""
    request_id: str = ""
    coalesced: tuple[str, ...] = ()
    edges: tuple[tuple[int, int], ...] = ()
    feature_dims: tuple[int, ...] | None = None
    departure: Departure = "relay"

    def __post_init__(self) -> None:
        """Check all that can be checked without the data."""
        validate.one_of(get_args(ForgetKind), kind=self.kind)
        validate.one_of(get_args(Normalization), normalization=self.normalization)
        validate.one_of(get_args(Departure), departure=self.departure)
        validate.of_type(bool, adaptive=self.adaptive)
        validate.of_type(str, reason=self.reason, request_id=self.request_id)
        validate.of_type(
            tuple, peers=self.peers, items=self.items, coalesced=self.coalesced
        )
        for name in self.coalesced:
            validate.identifier(coalesced=name)
        validate.integer(seed=self.seed, at_least=0)
        if self.request_id:
            validate.identifier(request_id=self.request_id)
        if self.fraction is not None:
            validate.number(
                fraction=self.fraction,
                above=0,
                at_most=1,
                error=InvalidForgetSetError,
            )
        for peer in self.peers:
            _check_owner(peer)
        object.__setattr__(self, "peers", tuple(map(_plain_owner, self.peers)))
        if any(_place(a) >= _place(b) for a, b in pairwise(self.peers)):
            raise InvalidForgetSetError(
                "peers: must be ascending without duplicates, got "
                f"{validate.show(self.peers)}; sort them"
            )
        self._check_kind()
        for peer, rows in zip(self.peers, self.items, strict=False):
            check_rows(peer, rows)

    def _check_kind(self) -> None:
        """Check that the fields belong to the kind."""
        if (self.kind == "class") != (self.class_id is not None):
            raise InvalidArgumentError(
                "class_id: must be given for kind 'class' and for no other, got "
                f"{self.class_id} with kind {self.kind!r}; use ForgetRequest.class_"
            )
        if self.leaves and self.kind != "peer":
            raise InvalidArgumentError(
                f"departure: must be left out for kind {self.kind!r}, got 'leave'; a "
                "peer leaves with all its rows: use ForgetRequest.whole_peer"
            )
        if self.class_id is not None:
            validate.integer(class_id=self.class_id, at_least=0)
        if self.is_nothing:
            return
        if self.coalesced and (self.kind != "samples" or not self.items):
            raise InvalidArgumentError(
                "coalesced: must be left out unless the kind is 'samples' with items, "
                f"got {validate.show(self.coalesced)} with kind {self.kind!r}; use "
                "coalesce"
            )
        if self.kind != "class" and len(self.peers) != 1 and not self.coalesced:
            raise InvalidForgetSetError(
                f"peers: must be one peer for kind {self.kind!r}, got "
                f"{validate.show(self.peers)}; send one request per peer"
            )
        if self.kind == "samples" and not self.items and self.fraction is None:
            raise InvalidArgumentError(
                "items, fraction: one must be given for kind 'samples', got neither; "
                "name the rows or a share"
            )
        if self.kind != "samples" and self.fraction is not None:
            raise InvalidArgumentError(
                f"fraction: must be left out for kind {self.kind!r}, got "
                f"{self.fraction}; use ForgetRequest.samples"
            )
        if self.items and (self.kind == "peer" or len(self.items) != len(self.peers)):
            raise InvalidForgetSetError(
                "items: must have one entry per peer, and none for kind 'peer', got "
                f"{len(self.items)} for {len(self.peers)} peers of kind "
                f"{self.kind!r}; use the constructors"
            )
        self._check_graph()

    def _check_graph(self) -> None:
        """Check the fields that are about a graph."""
        validate.of_type(tuple, edges=self.edges)
        needs_nodes = self.kind in ("nodes", "node_features", "subgraph")
        needs_edges = self.kind in ("edges", "subgraph")
        if self.about_graph and bool(self.items) != needs_nodes:
            raise InvalidArgumentError(
                f"items: must be {'given' if needs_nodes else 'left out'} for kind "
                f"{self.kind!r}, got {validate.show(self.items)}; use "
                "ForgetRequest.graph"
            )
        if bool(self.edges) != needs_edges:
            raise InvalidArgumentError(
                f"edges: must be {'given' if needs_edges else 'left out'} for kind "
                f"{self.kind!r}, got {validate.show(self.edges)}; use "
                "ForgetRequest.graph"
            )
        if self.edges != sorted_edges(self.edges):
            raise InvalidForgetSetError(
                "edges: must be ascending pairs (u, v) with u < v, got "
                f"{validate.show(self.edges)}; use ForgetRequest.graph"
            )
        if self.feature_dims is None:
            return
        if self.kind != "node_features":
            raise InvalidArgumentError(
                "feature_dims: must be left out unless the kind is 'node_features', "
                f"got kind {self.kind!r}; use ForgetRequest.graph"
            )
        check_rows(self.peers[0], self.feature_dims)

    @classmethod
    def samples(
        cls,
        peer: int | str,
        indices: Iterable[int] | None = None,
        fraction: float | None = None,
        seed: int = 0,
        **options: Unpack[RequestOptions],
    ) -> "ForgetRequest":
        """Ask for some rows of one peer.

        Args:
            peer: The owner, by its number or the name of its vertex.
            indices: Local row indices; or give ``fraction``.
            fraction: Share of the peer's rows, drawn when the request is resolved;
                rounded, at least one row.
            seed: Of that draw.
            **options: ``normalization``, ``adaptive``, ``reason``, ``request_id``.

        Returns:
            The request.

        Raises:
            InvalidArgumentError: Unless exactly one of both is given.
            InvalidForgetSetError: If ``indices`` is empty, or has duplicates or
                anything but integers.
        """
        if (indices is None) == (fraction is None):
            raise InvalidArgumentError(
                "indices, fraction: exactly one must be given, got "
                f"{'neither' if indices is None else 'both'}; name the rows or a share"
            )
        items: tuple[tuple[int, ...], ...] = ()
        if indices is not None:
            items = (sorted_rows(peer, indices),)
        return cls(
            kind="samples",
            peers=_owners(peer),
            items=items,
            fraction=fraction,
            seed=seed,
            **options,
        )

    @classmethod
    def whole_peer(
        cls,
        peer: int | str,
        *,
        departure: Departure = "relay",
        **options: Unpack[RequestOptions],
    ) -> "ForgetRequest":
        """Ask for all rows of one peer.

        Args:
            peer: The owner, by its number or the name of its vertex.
            departure: ``relay``: it goes on passing others' models along. ``leave``:
                it is taken out of the network, which must stay connected; all peers
                keep their numbers.
            **options: ``normalization``, ``adaptive``, ``reason``, ``request_id``.

        Returns:
            The request.
        """
        return cls(kind="peer", peers=_owners(peer), departure=departure, **options)

    @classmethod
    def class_(
        cls,
        class_id: int,
        peers: Sequence[int | str] | None = None,
        **options: Unpack[RequestOptions],
    ) -> "ForgetRequest":
        """Ask for all rows of a class.

        Args:
            class_id: Label of the class.
            peers: Whose rows, by number or name; None for every peer that holds the
                class.
            **options: ``normalization``, ``adaptive``, ``reason``, ``request_id``.

        Returns:
            The request.
        """
        validate.of_type((list, tuple, range), peers=() if peers is None else peers)
        owners = _owners(*(peers or ()))
        return cls(kind="class", peers=owners, class_id=class_id, **options)

    @classmethod
    def graph(
        cls,
        peer: int | str = 0,
        *,
        nodes: Iterable[int] | None = None,
        edges: Iterable[Sequence[int]] | None = None,
        features: Literal["all"] | Iterable[int] | None = None,
        **options: Unpack[RequestOptions],
    ) -> "ForgetRequest":
        """Ask for parts of a peer's graph.

        Args:
            peer: The owner, by its number or the name of its vertex.
            nodes: Numbers of nodes: they go with their edges, features and labels.
            edges: Pairs of nodes, in any order; with ``nodes`` both go.
            features: With ``nodes``, not the nodes go but their features: ``"all"`` or
                the numbers of some dimensions.
            **options: ``normalization``, ``adaptive``, ``reason``, ``request_id``.

        Returns:
            A request of kind ``nodes``, ``edges``, ``subgraph`` or ``node_features``.

        Raises:
            InvalidArgumentError: If nothing is named, or features without nodes or
                with edges.
            InvalidForgetSetError: If a node or an edge is named twice or is none.

        Example:
            >>> ForgetRequest.graph(nodes=[4], edges=[(7, 2)]).kind
            'subgraph'
        """
        if nodes is None and edges is None:
            raise InvalidArgumentError(
                "nodes, edges: one must be given, got neither; name what goes"
            )
        if features is not None and (nodes is None or edges is not None):
            raise InvalidArgumentError(
                "features: must come with nodes and without edges, got "
                f"{'no nodes' if nodes is None else 'edges'}; name the nodes whose "
                "features go, and send edges in a request of their own"
            )
        kind: GraphKind = "nodes"
        if features is not None:
            kind = "node_features"
        elif edges is not None:
            kind = "edges" if nodes is None else "subgraph"
        dims = None if features is None or features == "all" else features
        return cls(
            kind=kind,
            peers=_owners(peer),
            items=() if nodes is None else (sorted_rows(peer, nodes),),
            edges=() if edges is None else sorted_edges(edges),
            feature_dims=None if dims is None else sorted_rows(peer, dims),
            **options,
        )

    @classmethod
    def nothing(cls) -> "ForgetRequest":
        """Return the request of an empty list: no owner, no rows."""
        return cls(kind="samples")

    def __repr__(self) -> str:
        """Return the call that makes it; of many rows the first ones."""
        return request_call(self)

    @property
    def is_nothing(self) -> bool:
        """Whether it asks for nothing at all."""
        return self.kind == "samples" and not (
            self.peers or self.items or self.fraction is not None
        )

    @property
    def leaves(self) -> bool:
        """Whether the owner leaves the network."""
        return self.departure == "leave"

    @property
    def about_graph(self) -> bool:
        """Whether it names parts of a graph, which ``graph.forget`` serves."""
        return self.kind in get_args(GraphKind)

    @property
    def names(self) -> tuple[str, ...]:
        """Owners that are given by name and not yet looked up."""
        return tuple(str(peer) for peer in self.peers if isinstance(peer, str))

    @property
    def is_resolved(self) -> bool:
        """Whether owners and rows are known; ``resolve`` also checks them."""
        known = self.kind in ("peer", "edges") or bool(self.items) or self.is_nothing
        return known and not self.names

    @property
    def requester(self) -> int:
        """The peer that asks: the owner with the lowest index.

        Raises:
            InvalidArgumentError: If the owners are not known yet.
        """
        self._check_numbered()
        if not self.peers:
            raise InvalidArgumentError(
                "request: must be resolved before it has a requester, got "
                + (
                    "one that asks for nothing; name what goes"
                    if self.is_nothing
                    else f"class {self.class_id} of all peers; call resolve(data)"
                )
            )
        return self.peers[0]

    @property
    def group_size(self) -> int:
        """Number m of rows to forget.

        Raises:
            InvalidArgumentError: If it needs the data: for kind ``peer``, and before
                ``resolve``.
        """
        if not self.items and not self.is_nothing:
            raise InvalidArgumentError(
                f"request: the number of rows of kind {self.kind!r} must be counted "
                f"in the data, got none here; call size(data)"
            )
        return sum(len(rows) for rows in self.items)

    def numbered(self, labels: Sequence[str]) -> "ForgetRequest":
        """Look up the owners that are given by name.

        Args:
            labels: Of the network, one per peer: ``run.topology.labels``.

        Returns:
            The request with numbers alone; itself where it has no names.

        Raises:
            UnknownPeerError: If no peer or several have a name.
            InvalidForgetSetError: If an owner is given twice, by name and number.

        Example:
            >>> ForgetRequest.whole_peer("bob").numbered(["alice", "bob"]).peers
            (1,)
        """
        if not self.names:
            return self
        owners: dict[int, object] = {}
        for peer in self.peers:
            number = naming.find_peer(peer, labels) if isinstance(peer, str) else peer
            if number in owners:
                raise InvalidForgetSetError(
                    f"peers: must be different, got {validate.show(owners[number])} "
                    f"and {validate.show(peer)}, which are both peer {number}; leave "
                    "one out"
                )
            owners[number] = peer
        return replace(self, peers=tuple(sorted(owners)))

    def resolve(self, data: "PeerData") -> "ForgetRequest":
        """Fill owners and rows, and check them against the data.

        Args:
            data: What the peers hold, earlier requests already applied.

        Returns:
            The same request with ``peers`` and ``items`` filled.

        Raises:
            InvalidForgetSetError: If it is empty, names rows that do not exist or are
                forgotten already, or leaves nothing behind.
        """
        if self.is_nothing:
            raise InvalidForgetSetError(
                "request: must name something to forget, got nothing; an empty list "
                "of requests is answered with the run's own state"
            )
        kind = self.row_kind
        self._check_numbered()
        for peer in self.peers:
            data.check_peer(peer)
        resolved = self._filled(data) if not self.is_resolved else self
        for peer, rows in zip(resolved.peers, resolved.items, strict=False):
            check_against(data, peer, rows)
        size = resolved.size(data)
        if size == 0:
            raise InvalidForgetSetError(
                f"peers: must still hold something to forget, got peer "
                f"{self.requester} with no rows left; its data are forgotten already"
            )
        if size == int(data.keep.sum()):
            raise InvalidForgetSetError(
                f"request: must leave some data in the network, got all {size} rows; "
                "there would be nothing to train on"
            )
        if (
            kind == "samples"
            and not self.coalesced  # which may hold a whole peer's request
            and self.normalization == "local_mean"
            and size == data.retained[self.requester]
        ):
            raise InvalidForgetSetError(
                f"items: must leave peer {self.requester} at least one record under "
                f"normalization 'local_mean', got all {size}; use kind 'peer' "
                "(ForgetRequest.whole_peer)"
            )
        return resolved

    def mask(self, data: "PeerData") -> NDArray[np.bool_]:
        """Return which stored rows go.

        Args:
            data: What the peers hold.

        Returns:
            Bool, shape ``(R,)``; rows that an earlier request dropped are False.
        """
        kind = self.row_kind
        request = self if self.is_resolved else self.resolve(data)
        chosen = np.zeros(len(data.store), dtype=np.bool_)
        if kind == "peer":
            chosen[data.rows(request.requester)] = True
        for peer, rows in zip(request.peers, request.items, strict=False):
            check_range(data, peer, rows)
            chosen[data.rows(peer).start + np.asarray(rows)] = True
        return chosen & data.keep

    def size(self, data: "PeerData") -> int:
        """Return the number m of rows to forget; see ``mask``."""
        return int(self.mask(data).sum())

    @property
    def row_kind(self) -> RowKind:
        """The kind of a request about rows.

        Raises:
            UnsupportedRequestError: If it is about a graph.
        """
        if self.about_graph:
            raise UnsupportedRequestError(
                f"request: must be about rows ({', '.join(get_args(RowKind))}), got "
                f"kind {self.kind!r}; dfl_unlearn.graph.forget serves graphs"
            )
        return cast(RowKind, self.kind)

    def _check_numbered(self) -> None:
        """Refuse names, which the data do not know."""
        if self.names:
            raise InvalidArgumentError(
                f"request: must name its peers by number here, got "
                f"{validate.show(self.names[0])}; call "
                "request.numbered(run.topology.labels) first"
            )

    def _filled(self, data: "PeerData") -> "ForgetRequest":
        """Return the request with owners and rows looked up or drawn."""
        if self.kind == "samples":
            assert self.fraction is not None
            free = np.flatnonzero(data.keep[data.rows(self.requester)])
            if not len(free):
                raise InvalidForgetSetError(
                    f"peers: must still hold something to forget, got peer "
                    f"{self.requester} with no rows left; its data are forgotten "
                    "already"
                )
            count = max(1, round(self.fraction * len(free)))
            rng = RngTree(self.seed).numpy("forget", who=self.requester)
            rows = np.sort(rng.choice(free, size=count, replace=False))
            return replace(self, items=(tuple(rows.tolist()),))
        assert self.class_id is not None
        if self.class_id >= data.num_classes:
            classes = (
                f"in 0..{data.num_classes - 1}"
                if data.num_classes
                else "left out for a regression, which has no classes"
            )
            raise InvalidForgetSetError(
                f"class_id: must be {classes}, got {self.class_id}; choose another"
            )
        hit = (data.store.labels.numpy() == self.class_id) & data.keep
        holders = np.unique(data.owner[hit])
        for peer in self.peers:
            if peer not in holders:
                raise InvalidForgetSetError(
                    f"peers: must hold records of class {self.class_id}, got peer "
                    f"{peer}, which has none; leave it out"
                )
        owners = self.peers or tuple(holders.tolist())
        if not owners:
            raise InvalidForgetSetError(
                f"class_id: some peer must hold the class, got {self.class_id}, which "
                "no peer has (any more); choose another"
            )
        items = tuple(
            tuple(np.flatnonzero(hit[data.rows(peer)]).tolist()) for peer in owners
        )
        return replace(self, peers=owners, items=items)


def _check_owner(peer: object) -> None:
    """Refuse what is neither a number nor a name."""
    if not isinstance(peer, str):
        validate.integer(peer=peer, why="or give the name of its vertex as text")


def _plain_owner(peer: int | str) -> Any:
    return str(peer) if isinstance(peer, str) else int(peer)


def _place(peer: int | str) -> tuple[bool, int | str]:
    """Return what owners are sorted by: numbers first, then names."""
    return isinstance(peer, str), peer


def _owners(*peers: int | str) -> tuple[Any, ...]:
    """Return owners in their order."""
    for peer in peers:
        _check_owner(peer)
    return tuple(sorted(peers, key=_place))
