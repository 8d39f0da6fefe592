"""The ``repr`` of a forget request, which is the call that creates it."""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from dfl_unlearn._core import validate
from dfl_unlearn.data.graph_requests import stated_items

if TYPE_CHECKING:
    from dfl_unlearn.data.forget import ForgetRequest


_MOST = 8
"""Longer lists are abbreviated to this many items and their total count."""


_OPTIONS = {
    "departure": "relay",
    "round": None,
    "normalization": "local_mean",
    "adaptive": False,
    "reason": "",
    "request_id": "",
}


def format_request_call(request: "ForgetRequest") -> str:
    """Format a request as its constructor call, abbreviating long lists."""
    constructor, arguments = _constructor_and_arguments(request)
    for option, default in _OPTIONS.items():
        value = getattr(request, option)
        if value != default:
            arguments.append(f"{option}={validate.safe_repr(value)}")
    return f"ForgetRequest.{constructor}({', '.join(arguments)})"


def _constructor_and_arguments(request: "ForgetRequest") -> tuple[str, list[str]]:
    """Return the constructor's name, and the arguments that state the forget set."""
    owners = [validate.safe_repr(peer) for peer in request.peers]
    if request.is_nothing or request.is_held_out:
        return "nothing", []
    if request.selection == "records":
        return "records", [_abbreviate_list(map(validate.safe_repr, request.ids))]
    if request.selection != "given":
        return request.selection, []
    if request.is_whole_peers:
        return "whole_peers", [_abbreviate_list(owners)]
    if request.coalesced:  # no constructor takes these items, so they are summarized
        summary = [f"{request.group_size} samples", f"peers={_abbreviate_list(owners)}"]
        return ("records" if request.is_records else "coalesced"), summary
    if request.kind == "peer":
        return "whole_peer", owners
    if request.kind == "class":
        return "class_", _format_class_arguments(request, owners)
    if request.about_graph:
        return "graph", _format_graph_arguments(request, owners)
    if request.fraction is None:
        return "samples", [*owners, f"indices={_abbreviate_list(request.items[0])}"]
    arguments = [*owners, f"fraction={request.fraction:g}"]
    if request.seed:
        arguments.append(f"seed={request.seed}")
    return "samples", arguments


def _format_class_arguments(request: "ForgetRequest", owners: list[str]) -> list[str]:
    if request.class_id is None:
        arguments = [f"label={validate.safe_repr(request.label)}"]
    else:
        arguments = [str(request.class_id)]
    if owners:
        arguments.append(f"peers={_abbreviate_list(owners)}")
    return arguments


def _format_graph_arguments(request: "ForgetRequest", owners: list[str]) -> list[str]:
    arguments = []
    # The constructor takes one owner; any others were looked up.
    if len(owners) == 1 and not request.any_owner:
        arguments.append(owners[0])
    nodes, edges = stated_items(request)
    if nodes:
        arguments.append(f"nodes={_abbreviate_list(map(repr, nodes))}")
    if edges:
        arguments.append(f"edges={_abbreviate_list(edges)}")
    if request.feature_dims is not None:
        arguments.append(f"features={_abbreviate_list(request.feature_dims)}")
    elif request.kind == "node_features":
        arguments.append("features=all")
    return arguments


def _abbreviate_list(items: Sequence[object] | Iterable[object]) -> str:
    every = list(items)
    shown = ", ".join(map(str, every[:_MOST]))
    if len(every) > _MOST:
        return f"[{shown}, ... {len(every)} in all]"
    return f"[{shown}]"
