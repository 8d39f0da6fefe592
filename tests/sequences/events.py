"""The events of a run. Protocols, methods and options come from the registries."""

import shutil
import tempfile
from dataclasses import dataclass, field, fields, is_dataclass, replace
from functools import cache
from typing import Literal, get_args, get_origin, get_type_hints

from sequences.custom_protocols import CUSTOM
from sequences.settings import REQUESTS, newcomer, request_on

from dfl_unlearn import (
    AtPeer,
    DpGossip,
    DSgd,
    FastRetrain,
    LocalSteps,
    commit_outcome,
    load_run,
    unlearn,
)
from dfl_unlearn._core.tuning_record import TuningRecord, tuning_of, with_tuning
from dfl_unlearn.errors import DflUnlearnError, RefusedError
from dfl_unlearn.registry import required_field_names
from dfl_unlearn.unlearning.contracts import methods, unlearners
from dfl_unlearn.unlearning.single_model.interface import Budget
from dfl_unlearn.unlearning.single_model.train_from_scratch import TrainingRecipe

SHORT = {
    **dict.fromkeys(("rounds", "epochs", "iterations", "steps", "noise_steps"), 2),
    **dict.fromkeys(("w_steps", "shards", "slices", "local_batches"), 2),
    "recovery_rounds": 0,
    "hops": 8,
    "residual_cap": 10.0,
}
"""Values that keep any protocol short and within its cap, by the name of the field."""
OTHER = {
    **dict.fromkeys(("rounds", "recovery_rounds", "gossip_rounds"), (0, 1)),
    **dict.fromkeys(("epsilon", "noise_std", "radius", "clip_norm"), (1.0,)),
    **dict.fromkeys(("seed_offset", "rewind_rounds"), (1,)),
    **dict.fromkeys(("sparsify", "align_to"), (0.5,)),
    "rewind": (1.0,),
    "steps": (),
    "hops": (),
}
"""Numbers that select another code path, by the name of the field."""
NAMED = {
    **dict.fromkeys(("dual-optim", "manif-smc", "salun"), "at-peer.mean_delta"),
    "r2d": "at-peer.r2d",
}
"""The methods whose names are tried as protocols, and their families."""


@dataclass(frozen=True)
class Request:
    """A forget request of some kind, executed by a protocol and applied."""

    family: str
    options: str
    protocol: object = field(compare=False)
    kind: str = "samples"

    def __str__(self):
        return f"{self.family}({self.options}) of {self.kind}"

    @property
    def plain(self):
        return not self.options and self.kind == "samples"

    def outcome(self, run):
        protocol = self.protocol
        if isinstance(protocol, FastRetrain) and run.model.convex and run.model.l2:
            protocol = replace(protocol, hops=None)  # no token solves such a model
        return unlearn(run, request_on(run, self.kind), protocol)


def alternatives(entry):
    """Yield each change of one field that selects another code path."""
    hints = get_type_hints(type(entry))
    for each in fields(entry):
        hint, now = hints[each.name], getattr(entry, each.name)
        values = list(OTHER.get(each.name, ()))
        for part in (hint, *get_args(hint)):
            if get_origin(part) is Literal:
                values += get_args(part)
            elif part is bool:
                values.append(not now)
            elif part is type(None) and OTHER.get(each.name) != ():
                values.append(None)
        yield from ({each.name: value} for value in values if value != now)


def changed(entry, change):
    try:
        return replace(entry, **change)
    except DflUnlearnError:
        return None


def variants(entry):
    """Yield (options, entry) for every option, and for every option in every scope.

    An option that is invalid alone comes with the first other one that permits it.
    """
    changes = list(alternatives(entry))
    scopes = [change for change in changes if "scope" in change]
    for change in changes:
        for scope in ({}, *(() if change in scopes else scopes)):
            for more in ({}, *changes):
                options = more | scope | change
                if (variant := changed(entry, options)) is not None:
                    yield ", ".join(f"{k}={v}" for k, v in options.items()), variant
                    break


def shortened(registry):
    """Yield the name and a quick instance of every entry that has defaults."""
    for name in registry:
        kind = registry.get(name)
        own = kind.__module__.startswith("dfl_unlearn.")  # not those of other tests
        if not own or not is_dataclass(kind) or required_field_names(kind):
            continue
        entry = registry.build(name)
        for each in fields(entry):
            # The steps of r2d replace its option rewind.
            if each.name in SHORT and name != "r2d":
                entry = changed(entry, {each.name: SHORT[each.name]}) or entry
        if name == "sisa":
            entry = replace(entry, recipe=TrainingRecipe(epochs=2))
        yield name, entry


def local_protocols():
    """Yield (family, options, protocol) for the single-model methods.

    Methods that claim nothing form one family. Those for graphs and language models
    need other data, and have sequences of their own.
    """
    unclaimed = "at-peer"
    for name, method in shortened(methods):
        if not type(method).__module__.startswith("dfl_unlearn.unlearning."):
            continue
        if name in NAMED:
            named = AtPeer.for_network(name)
            if named.budget.max_steps:
                named = replace(named, budget=Budget(max_steps=2))
            if name == "salun":
                stretched = replace(named, target_forget_accuracy=0.03)
                yield NAMED[name], "named salun with a target", stretched
            yield NAMED[name], "" if name == "dual-optim" else f"named {name}", named
        protocol = AtPeer(method=method)
        if not hasattr(method, "claim") and name != "fine-tune":
            yield unclaimed, f"method={name}", protocol
            continue
        family = unclaimed if name == "fine-tune" else f"at-peer.{name}"
        yield family, "", protocol
        for options, variant in variants(protocol):
            yield family, options, variant
        for options, variant in variants(method):
            for reentry in ("requester", "rewind_network"):
                change = {"method": variant, "reentry": reentry}
                if (wrapped := changed(protocol, change)) is not None:
                    yield family, f"{options}, reentry={reentry}", wrapped


@cache
def requests():
    """Return every option with samples, and every protocol with every kind."""
    protocols = [*local_protocols()]
    protocols += [(name, "", kind()) for name, kind in CUSTOM.items()]
    for name, protocol in shortened(unlearners):
        protocols.append((name, "", protocol))
        protocols += [(name, *variant) for variant in variants(protocol)]
    record = TuningRecord(seeds=(0,), data=("tensors",))
    protocols += [
        (name, "tuned", with_tuning(protocol, record))
        for name, protocol in shortened(unlearners)
    ]
    unique = {}
    for family, options, protocol in protocols:
        whole = not options or options == "reentry=rewind_network"
        whole |= options.startswith("named")
        for kind in REQUESTS if whole else ("samples",):
            unique.setdefault(
                (repr(protocol), tuning_of(protocol), kind),
                Request(family, options, protocol, kind),
            )
    return tuple(unique.values())


def stored(run, place):
    """Return the run in a folder of its own, which an event may change."""
    folder = f"{tempfile.mkdtemp(dir=place)}/run"
    if run.folder is None:
        return run.save(folder)
    shutil.copytree(run.folder, folder)
    return load_run(folder, data=run.data, model=run.model)


def own_copy(run, place):
    return run if run.folder is None else stored(run, place)


def commit(step, place, *, keep=False):
    if step.outcome is None:
        raise RefusedError("there is no outcome to commit")
    outcome = replace(step.outcome, run=stored(step.outcome.run, place))
    return commit_outcome(outcome, keep_checkpoints=keep, give_up_privacy=True)


def reload(step, place):
    run = stored(step.run, place)
    return load_run(run.folder, data=run.data, model=run.model)


def erase(step, place):
    run = stored(step.run, place) if step.outcome is None else commit(step, place)
    run.erase()
    return load_run(run.folder, data=run.data, model=run.model)


def train_stale(step, place):
    """Train the object that was erased; the folder must not tell it from a new one."""
    run = stored(step.run, place) if step.outcome is None else commit(step, place)
    run.erase()
    fresh, stale = stored(run, place).train(1), run.train(1)
    assert (stale.digest, stale.events) == (fresh.digest, fresh.events)
    assert stale.state.slots.keys() == fresh.state.slots.keys()
    assert len(stale.data.test) == len(fresh.data.test)
    return stale


def commit_stale(step, place):
    """Commit a trial that was made before the earlier requests were erased."""
    if step.outcome is None:
        raise RefusedError("there is no outcome to commit")
    outcome = replace(step.outcome, run=stored(step.outcome.run, place))
    outcome.run.erase()
    run = commit_outcome(outcome, give_up_privacy=True)
    assert run.events[-2].kind == "erasure"
    return run


def change_rate(step, place):
    config = step.run.config
    local = replace(config.local, learning_rate=config.local.learning_rate / 4)
    return (
        own_copy(step.run, place).replaced(config=replace(config, local=local)).train(1)
    )


def change_privacy(step, place):
    config = step.run.config
    trainer = DSgd() if config.private else DpGossip(clip_norm=1e-9)
    config = replace(config, trainer=trainer, local=LocalSteps())
    return own_copy(step.run, place).replaced(config=config).train(1)


def join(step, place):
    return own_copy(step.run, place).join(newcomer(step.run, step.changed), [0])


RESTORE = "restore the first models"
STALE_COMMIT = "erase, and commit the old trial"
STEPS = {
    "train": lambda step, place: own_copy(step.run, place).train(2),
    "join": join,
    "change the rate": change_rate,
    "change the privacy": change_privacy,
    RESTORE: lambda step, place: step.run.replaced(
        state=replace(step.run.state, params=step.first.state.params)
    ),
    "commit": commit,
    "commit with checkpoints": lambda step, place: commit(step, place, keep=True),
    "erase": erase,
    "erase, and train the old object": train_stale,
    STALE_COMMIT: commit_stale,
    "reload": reload,
}
"""The events other than requests; a departure is a kind of request."""
