"""Formatting of forget requests as descriptions and as constructor calls."""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from dfl_unlearn._base import naming, validate

if TYPE_CHECKING:
    from dfl_unlearn.data.forget import ForgetRequest

_MOST = 8
"""Longer lists are abbreviated to this many items and their total count."""


def request_words(request: "ForgetRequest", labels: Sequence[str]) -> str:
    """Describe a forget set briefly, e.g. ``all data of peer 3 (bob)``."""
    if request.is_nothing:
        return "nothing"
    owners = "all peers"
    if len(request.peers) == 1:
        owners = naming.called(labels, request.peers[0])
    elif request.peers:
        owners = f"{len(request.peers)} peers"
    if request.kind == "peer":
        return f"all data of {'departing ' if request.leaves else ''}{owners}"
    if request.kind == "class":
        return f"class {request.class_id} of {owners}"
    if request.about_graph:
        return f"{request.kind.replace('_', ' ')} of {owners}"
    if not request.items:
        return f"{request.fraction:g} of the samples of {owners}"
    size = request.group_size
    return f"{size:,} sample{'' if size == 1 else 's'} of {owners}"


def request_call(request: "ForgetRequest") -> str:
    """Format a request as its constructor call, abbreviating long lists."""
    owners = [validate.show(peer) for peer in request.peers]
    owner = owners[0] if owners else ""
    if request.is_nothing:
        name, given = "nothing", []
    elif request.coalesced:
        name = "coalesced"
        given = [f"{request.group_size} rows", f"peers={_some(owners)}"]
    elif request.kind == "peer":
        name, given = "whole_peer", [owner]
    elif request.kind == "class":
        name, given = "class_", [str(request.class_id)]
        given += [f"peers={_some(owners)}"] if owners else []
    elif request.about_graph:
        name, given = "graph", [owner, *_of_graph(request)]
    elif request.fraction is not None:
        name, given = "samples", [owner, f"fraction={request.fraction:g}"]
        given += [f"seed={request.seed}"] if request.seed else []
    else:
        name, given = "samples", [owner, f"indices={_some(request.items[0])}"]
    for option, default in _OPTIONS.items():
        value = getattr(request, option)
        if value != default:
            given.append(f"{option}={validate.show(value)}")
    return f"ForgetRequest.{name}({', '.join(given)})"


_OPTIONS = {
    "departure": "relay",
    "normalization": "local_mean",
    "adaptive": False,
    "reason": "",
    "request_id": "",
}


def _of_graph(request: "ForgetRequest") -> list[str]:
    given = [f"nodes={_some(request.items[0])}"] if request.items else []
    given += [f"edges={_some(request.edges)}"] if request.edges else []
    if request.kind == "node_features":
        dims = request.feature_dims
        given.append(f"features={'all' if dims is None else _some(dims)!s}")
    return given


def _some(items: Sequence[object] | Iterable[object]) -> str:
    every = list(items)
    shown = ", ".join(map(str, every[:_MOST]))
    return (
        f"[{shown}]" if len(every) <= _MOST else f"[{shown}, ... {len(every)} in all]"
    )
