"""The manual's table of what each protocol supports, found by running them all."""

from functools import cache
from math import isinf

import networkx as nx

import dfl_unlearn as dfl
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.unlearning.contracts import unlearners
from dfl_unlearn.unlearning.support import support_of

COLUMNS = (
    "protocol",
    "directed graph",
    "faults",
    "private training",
    "server",
    "the observer sees",
)
OBSERVERS = {
    "release": "one final model",
    "joint": "final models",
    "view_joint": "all later messages",
}
# Full batches, and a rate at which the rounds provably contract, as `langevin` needs.
PRIVATE = {
    "trainer": dfl.DpGossip(rate=1.0, clip_norm=2.01, noise_multiplier=40.0),
    "learning_rate": 0.5,
}
UNBALANCED = nx.DiGraph([(0, 1), (1, 2), (2, 3), (3, 0), (0, 2)])
SETTINGS = {
    "plain": ("path", {}),
    "balanced": ("exponential", {}),
    "unbalanced": (UNBALANCED, {"trainer": dfl.PushSum()}),
    "loss": ("path", {"faults": dfl.MessageLoss(p=0.2)}),
    "crash": ("ring", {"faults": dfl.ScheduledChurn(events=((2, 2, "crash"),))}),
    "private": ("path", PRIVATE),
    "server": ("server", {}),
}


@cache
def trained(setting, is_private, record):
    topology, options = SETTINGS[setting]
    if is_private:
        options = PRIVATE | options
    rows = {"rows": 120, "test_rows": 40}
    data = dfl.PeerData.load("breast-cancer-unit", peers=4, dataset_options=rows)
    return dfl.simulate(topology, data, "logistic", rounds=4, record=record, **options)


def outcome_in(setting, name):
    """What a protocol's defaults give in a setting; None if they are refused."""
    protocol = unlearners.build(name)
    support = support_of(protocol)
    request = dfl.ForgetRequest.samples(1, [0, 3])
    if support.kinds and "samples" not in support.kinds:
        request = dfl.ForgetRequest.whole_peer(1)
    record = dfl.RecordPlan(parts=dfl.RecordPlan().parts | support.needs)
    try:
        run = trained(setting, support.needs_private, record)
        return dfl.unlearn(run, request, protocol)
    except DflUnlearnError:
        return None


def cells_of(name):
    """A protocol's row, without its name."""
    outcomes = {setting: outcome_in(setting, name) for setting in SETTINGS}
    plain = outcomes["plain"]
    assert plain is not None, f"{name} is refused for another reason than a column's"
    for setting, outcome in outcomes.items():
        is_kept = outcome is None or outcome.guarantee.holds == plain.guarantee.holds
        assert is_kept, f"{name} has another guarantee with {setting}"

    def verdict(setting, milder=None, words=""):
        if outcomes[setting] is not None:
            return "yes"
        return "no" if outcomes.get(milder) is None else words

    private = verdict("private")
    if private == "yes" and isinf(outcomes["private"].privacy.epsilon):
        private = "ends privacy"
    observer = "no guarantee"
    if plain.guarantee.holds:
        observer = OBSERVERS[plain.certificate.scope]
    return (
        verdict("unbalanced", "balanced", "without push-sum"),
        verdict("crash", "loss", "transient"),
        private,
        verdict("server"),
        observer,
    )


def support_table():
    """The table in Markdown; protocols with the same answers share a row."""
    names = {}
    for name in sorted(unlearners):
        if unlearners.get(name).__module__.startswith("dfl_unlearn."):
            names.setdefault(cells_of(name), []).append(f"`{name}`")
    rows = [(", ".join(same), *cells) for cells, same in names.items()]
    rows.sort(key=lambda row: row[-1])
    lines = [COLUMNS, ["---"] * len(COLUMNS), *rows]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
