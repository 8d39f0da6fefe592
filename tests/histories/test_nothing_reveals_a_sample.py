"""Generated histories, each played in two worlds that differ in one value of one row.

``pytest -m slow tests/histories`` plays 2,000 of them.
"""

import difflib
import os
from functools import cache

import pytest
from histories.generation import draw_history, is_mistake
from histories.player import Player

from dfl_unlearn.errors import SensitivityUnprovenError

QUICK = range(24)
ALL = range(2000)

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("fresh_secrets"),
    pytest.mark.filterwarnings("ignore::UserWarning"),
]


@pytest.fixture(scope="module")
def worlds(tmp_path_factory):
    """Plays a history in both worlds, at the same path and with the same secrets."""
    place, umask = tmp_path_factory.mktemp("histories") / "world", os.umask(0o022)

    @cache
    def played(seed):
        return [Player(draw_history(seed), x).play(place) for x in (False, True)]

    yield played
    os.umask(umask)


def differences(one, other):
    """Return the lines in which two sets of files differ."""
    found = []
    for name in sorted(one.keys() | other.keys()):
        if one.get(name) != other.get(name):
            texts = (str(x.get(name)).split("\\n") for x in (one, other))
            lines = (x[:160] for x in difflib.unified_diff(*texts, n=0))
            found += [name, *list(lines)[2:9]]
    return found


def traces_after_erasure(one, other):
    is_erased = "erasure-receipt.txt" in one.erased
    if not (one.is_exact and other.is_exact and is_erased):
        return None
    return differences(one.erased, other.erased)


def readable_differences(one, other):
    if not one.public:
        return None
    pairs = zip(one.public, other.public, strict=True)
    return [line for pair in pairs for line in differences(*pair)]


def shared_keys(one, other):
    if not one.values:
        return None
    uses = (*one.values.values(), *other.values.values())
    return sorted({str([*steps.values()]) for steps in uses if len(steps) > 1})


def certified_differences(one, other):
    if one.certified is None or other.certified is None:
        return [] if was_refused_a_certificate(one) else None
    return [] if one.certified == other.certified else ["the certified models differ"]


def was_refused_a_certificate(player):
    errors = player.refused.values()
    return any(isinstance(error, SensitivityUnprovenError) for error in errors)


def refusals_of_right_protocols(one, other):
    return [
        f"{player.history.steps[number]}: {error}"
        for player in (one, other)
        for number, error in player.refused.items()
        if isinstance(error, SensitivityUnprovenError)
        and {"own", "none"}.intersection(player.history.steps[number])
    ]


PROPERTIES = (
    traces_after_erasure,
    readable_differences,
    shared_keys,
    certified_differences,
    refusals_of_right_protocols,
)
"""Each returns its violations, or None if it does not apply to a history."""


@pytest.mark.parametrize("violations", PROPERTIES)
def test_no_history_has(violations, worlds):
    found = {seed: violations(*worlds(seed)) for seed in QUICK}
    assert sum(x is not None for x in found.values()) >= len(QUICK) / 3
    assert {seed: lines for seed, lines in found.items() if lines} == {}


def test_few_steps_are_refused(worlds):
    players = [worlds(seed)[0] for seed in QUICK]
    is_refused = [
        number in player.refused
        for player in players
        for number, step in enumerate(player.history.steps)
        if not is_mistake(step)
    ]
    assert sum(is_refused) < 0.15 * len(is_refused)


@pytest.mark.slow
@pytest.mark.parametrize("seed", ALL)
def test_a_further_history_has_no_violation(seed, worlds):
    played = worlds.__wrapped__(seed)
    assert [x for each in PROPERTIES for x in each(*played) or ()] == []
