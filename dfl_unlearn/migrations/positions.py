"""Peers, classes and nodes in stored experiments, where an integer was a position.

Now an integer is a name wherever the names are integers. In such a run, each position
is replaced by its name; the experiments of all other runs stay as they are.
"""

import re
from collections.abc import Mapping
from typing import Any

from dfl_unlearn._core.roster import Roster
from dfl_unlearn.migrations.release import FIRST_COMMON, RELEASE

Table = Mapping[str, Any]


def states_names(stored: Table) -> bool:
    """Return whether the integers of a stored experiment are names already."""
    return stored.get("format") in range(FIRST_COMMON, RELEASE + 1)


def with_names(stored: Table, manifest: Table) -> dict[str, Any]:
    """Return a run's experiment with the names that the run's manifest records."""
    found = {**stored, **requests_with_names(stored, manifest)}
    if states_names(stored):
        return found
    peers, classes = _rosters(manifest)
    if backdoor := stored.get("data", {}).get("backdoor"):
        planted = _renamed(_renamed(backdoor, peers, "peer"), classes, "target")
        found["data"] = {**stored["data"], "backdoor": planted}
    if "training" in stored:
        found["training"] = _training(stored["training"], peers)
    return found


def requests_with_names(stored: Table, manifest: Table) -> dict[str, Any]:
    """Return the tables of requests and events that ``with_names`` replaces."""
    if states_names(stored):
        return {}
    peers, classes = _rosters(manifest)
    steps = {"forget": _request, "events": _event}
    return {
        key: [step(table, peers, classes) for table in stored[key]]
        for key, step in steps.items()
        if key in stored
    }


def _rosters(manifest: Table) -> tuple[Roster, Roster]:
    """Return the names of a run's peers, and the labels of its classes."""
    labels = manifest["data"].get("about", {}).get("labels", ())
    return Roster(tuple(manifest["topology"]["labels"])), Roster(
        tuple(map(str, labels))
    )


def _request(form: Table, peers: Roster, classes: Roster) -> dict[str, Any]:
    request = _renamed(form, peers, "peer", "peers")
    if (label := _name(form.get("class_id"), classes)) != form.get("class_id"):
        del request["class_id"]
        request["label"] = label
    ends = [end for edge in form.get("edges", ()) for end in edge]
    nodes = [*form.get("nodes", ()), *ends]
    if nodes and all(isinstance(node, int) for node in nodes):
        request.setdefault("by", "index")
    return request


def _event(event: Table, peers: Roster, classes: Roster) -> dict[str, Any]:
    if "forget" in event:
        return {**event, "forget": _request(event["forget"], peers, classes)}
    return _renamed(event, peers, "join")


def _training(training: Table, peers: Roster) -> dict[str, Any]:
    found = dict(training)
    if models := training.get("faults", {}).get("models"):
        found["faults"] = {
            **training["faults"],
            "models": [_fault(model, peers) for model in models],
        }
    schedule = training.get("schedule")
    schedule = schedule if isinstance(schedule, dict) else {}  # TOML has "none"
    has_pairs = schedule.get("networks") or schedule.get("links")
    if has_pairs and peers.has_integer_names:  # with ``n``, the pairs are positions
        found["schedule"] = {**schedule, "n": len(peers.names)}
    if budget := training.get("privacy_budget"):
        limits = {
            key: {_account(x, peers): cap for x, cap in budget[key].items()}
            for key in ("per_owner", "per_observer")
            if key in budget
        }
        found["privacy_budget"] = {**budget, **limits}
    return found


def _fault(model: Table, peers: Roster) -> dict[str, Any]:
    found = _renamed(model, peers, "peers")
    if "events" in model:
        found["events"] = [[t, _name(i, peers), x] for t, i, x in model["events"]]
    return found


def _account(account: str, peers: Roster) -> str:
    return re.sub("[0-9]+", lambda match: str(_name(int(match[0]), peers)), account)


def _renamed(table: Table, roster: Roster, *keys: str) -> dict[str, Any]:
    return {**table, **{key: _name(table[key], roster) for key in keys if key in table}}


def _name(value: Any, roster: Roster) -> Any:
    """Return the name at a position, if that integer would now mean something else."""
    if isinstance(value, list):
        return [_name(each, roster) for each in value]
    is_position = isinstance(value, int) and 0 <= value < len(roster.names)
    if is_position and roster.numbered(value) != [value]:
        return roster.names[value]
    return value
