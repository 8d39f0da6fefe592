"""A seeded sample of a setting's sequences, since all of them take hours.

``DFL_UNLEARN_SEQUENCES`` is the seed, or ``all`` for every sequence.
"""

import os
import random

from sequences.enumeration import sequences
from sequences.events import STEPS, Request, requests
from sequences.settings import REQUESTS, SETTINGS

SEED = os.environ.get("DFL_UNLEARN_SEQUENCES", "0")


def shuffled(items, purpose):
    return random.Random(f"{SEED} {purpose}").sample(items, len(items))


def share_of(setting):
    """Return every plain request, and this setting's part of the others."""
    plain = [each for each in requests() if each.plain]
    others = shuffled([each for each in requests() if not each.plain], "shares")
    return plain + others[[*SETTINGS].index(setting) :: len(SETTINGS)]


def accepted_of_each_kind(checker):
    """Yield one request of each kind, unless the setting accepts none."""
    drawn = shuffled(requests(), checker.player.setting)
    for kind in REQUESTS:
        for each in drawn:
            if each.kind == kind and checker.check((each,)):
                yield each
                break


def events_in(sequence):
    """Return the protocols, the kinds of request and the other events."""
    return {
        name
        for each in sequence
        for name in ((each.family, each.kind) if isinstance(each, Request) else (each,))
    }


def check_a_sample(checker, **counts):
    """Check the setting's share of the requests, and then longer sequences.

    These are drawn until each protocol, kind of request and other event has been part
    of an accepted one, and the checker's counts exceed ``counts``.

    Returns:
        The kinds of request and other events that no accepted longer sequence holds.
    """
    setting, is_whole = checker.player.setting, SEED == "all"
    alone = [*dict.fromkeys([*share_of(setting), *accepted_of_each_kind(checker)])]
    longer = sequences(checker, [*SETTINGS].index(setting), None if is_whole else alone)
    covered = set()
    for sequence in shuffled(longer, setting):
        events = events_in(sequence)
        lacks_counts = any(checker.counts[name] <= n for name, n in counts.items())
        if (is_whole or lacks_counts or events - covered) and checker.check(sequence):
            covered |= events
    return sorted({*REQUESTS, *STEPS} - covered)
