"""The sequences that are checked in a setting.

Every request is first tried alone. The accepted ones are combined as follows:

* each with itself;
* every ordered pair of protocols and other events;
* each distinct behaviour of an option or a kind of request, in both orders, with its
  own protocol and with the others in turn;
* each behaviour that leaves a guarantee or state, followed by the other events and then
  by itself again. Other kinds of request meet these events in turn.
"""

from itertools import product

from sequences.events import STALE_COMMIT, STEPS, requests

TURNS = 9
"""A behaviour meets every ninth partner, and the next ones in the next setting."""


def behaviour(request, step):
    """Return what distinguishes the code path of a request, as later events see it."""
    outcome, claim = step.outcome, step.outcome.certificate
    return (
        request.family,
        request.plain,
        request.kind if claim and claim.epsilon is not None else outcome.request.leaves,
        claim and (claim.status, claim.scope, claim.bound, claim.noise_mode),
        min(len(step.releases), 2),
        bool(step.training_noise),
        frozenset(name for own in outcome.personal.values() for name in own),
        frozenset(outcome.state.slots),
    )


def leaves_something(step):
    claim = step.outcome.certificate
    return bool(step.outcome.personal or (claim and claim.epsilon is not None))


def sequences(checker, turn, alone=None):
    """Check the requests ``alone`` (None: all); return the longer sequences."""
    accepted = [each for each in alone or requests() if checker.check((each,))]
    steps = {each: checker.player.after((each,)) for each in accepted}
    distinct = {}
    for each in accepted:
        distinct.setdefault(behaviour(each, steps[each]), each)
    varied = list(distinct.values())
    plain = {}  # or the first that the setting accepts
    for each in sorted(varied, key=lambda each: not each.plain):
        plain.setdefault(each.family, each)
    pairs = [(each, each) for each in accepted]
    pairs += product([*plain.values(), *STEPS], repeat=2)
    triples = []
    for number, each in enumerate(varied):
        in_turn = slice((number + turn) % TURNS, None, TURNS)
        for other in (plain[each.family], *[*plain.values()][in_turn]):
            pairs += [(each, other), (other, each)]
        for name in [*STEPS][in_turn]:
            pairs += [(each, name), (name, each)]
        if leaves_something(steps[each]) and each.kind == "samples":
            triples += [(each, name, each) for name in STEPS]
            triples.append((each, each, STALE_COMMIT))
    return list(dict.fromkeys([*pairs, *triples]))
