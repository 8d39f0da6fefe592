"""Plays a history in one world, and notes what it publishes and which noise it draws.

A step that the package refuses is skipped, so any step may follow any other.
"""

import math
import pickle
import re
import shutil
from collections import defaultdict
from contextlib import chdir, contextmanager, suppress
from dataclasses import replace
from functools import partial
from hashlib import sha256
from itertools import count
from pathlib import Path
from unittest import mock

import networkx as nx
from histories.generation import (
    NEWCOMERS,
    PROTOCOLS,
    SITES,
    TABLES,
    Module,
    changed,
    peer_data,
    rows,
    tensors,
)
from histories.own_protocols import VARIABLES, ClipAndNoise, FixedRelease, SendsSamples
from safetensors import safe_open
from safetensors.torch import load, save

import dfl_unlearn as dfl
from dfl_unlearn import rng
from dfl_unlearn.errors import DflUnlearnError, RefusedError
from dfl_unlearn.simulation.simulator import retrain
from dfl_unlearn.simulation.trained_run import state_digest
from dfl_unlearn.unlearning.contracts import unlearners

FOLDER, EXPORT = Path("run"), Path("models.safetensors")
TIMES = re.compile(rb'(?m)Date: \S+|seconds": ?[\d.e-]+|^  "check": .*|^\w{8} (?={)')
"""Dates and durations, and the checksums of checkpoints and lines that cover one."""


class Player:
    """The steps of a history.

    Attributes:
        refused: The error of each step that was refused, by its number.
        values: For each secret key, the models that it led to, and by which steps.
        public: After each step of a private run, what others can read.
        certified: The certified models of a protocol whose release is held fixed.
        is_exact: Whether the row was forgotten exactly, without a condition.
        erased: The files and the export after the last step.
    """

    def __init__(self, history, is_other_world):
        self.history, self.is_other_world = history, is_other_world
        self.refused, self.values, self.public = {}, defaultdict(dict), []
        self.certified, self.is_exact, self.erased = None, False, {}
        self.run, self.step, self.joined, self.asked = None, None, 0, 0

    def play(self, place):
        """Play all steps in a new folder, which is removed again."""
        place.mkdir()
        with chdir(place):
            for number, step in enumerate(self.history.steps):
                self.step = step
                with secrets_of(self.history.seed, number):
                    try:
                        getattr(self, step[0])(*step[1:])
                    except DflUnlearnError as error:
                        if self.run is None:
                            raise
                        self.refused[number] = error
                self.note_what_is_public()
            self.erased = files(lambda file: True) | {"export": exported(self.run)}
            self.erased["module"] = saved_table(self.run)
        shutil.rmtree(place)
        return self

    # --- steps ---

    def start(self, is_stored):
        history = self.history
        table = rows(history, sum(SITES.values()), "P")
        data = peer_data(history, table)
        self.name = self.choose_the_row(data)
        if self.is_other_world and history.place != "joined":
            data = peer_data(history, changed(history, table, self.name))
        self.data = data
        options = {} if history.model == "ridge-head" else {"rounds": 3}
        if history.is_private:
            rate = 1.0 if history.model == "convex" else 0.5  # as langevin needs
            options["trainer"] = dfl.DpGossip(noise_multiplier=2.0, rate=rate)
        if history.has_own_rate and history.model != "ridge-head":
            options["local"] = dfl.LocalSteps(learning_rate=0.1)
        graph, folder = nx.path_graph(list(SITES)), FOLDER if is_stored else None
        self.run = self.released(
            lambda: dfl.simulate(graph, data, self.model(), folder=folder, **options)
        )

    def train(self):
        for _ in range(2):
            self.run = self.released(lambda: self.run.train(1))

    def join(self):
        self.run = self.with_newcomer(self.run, self.joined)
        self.joined += 1

    def request(self, protocol, size):
        request = self.other(size)
        self.asked += 1
        self.run = applied(self.served(self.run, request, protocol))

    def trial(self, protocol):
        self.served(self.run, self.other("sample"), protocol)

    def send_samples(self):
        outcome = dfl.unlearn(self.run, self.other("sample"), SendsSamples())
        if math.isfinite(outcome.privacy.epsilon):
            self.public.append({"models": state_digest(outcome.state).encode()})

    def certify_the_row(self, mistake):
        outcome = dfl.unlearn(self.run, self.the_row(False), FixedRelease(mistake))
        claim = outcome.certificate
        if claim is not None and claim.status == "certified":
            self.certified = state_digest(outcome.state)

    def forget_the_row(self, protocol, with_its_peer):
        request = self.the_row(with_its_peer)
        outcome = self.served(self.run, request, protocol)
        self.run, self.is_exact = applied(outcome), str(outcome.guarantee) == "exact"

    def branch(self, change, follows):
        """Go on in two ways that differ only by a change, and discard both."""
        for variant in (0, 1):
            run = self.diverged(change, variant)
            if follows == "train":
                self.released(lambda run=run: run.train(1))
                continue
            radius = 0.5 if variant and change == "variable" else 1.0
            with mock.patch.dict(VARIABLES, radius=radius):
                self.served(run, self.other("sample", skip=2), follows)

    def reference(self):
        """Retrain with the run's noise; that is a release if it can be exported."""
        run, request = self.run, self.other("sample")
        with drawn_keys() as keys:
            reference = retrain(run, run.data.without(run.resolved(request)))
        shutil.rmtree("reference", ignore_errors=True)
        stored = reference.save("reference")
        unchanged = "dp-gossip" if self.history.is_private else "fine-tune"
        outcome = dfl.unlearn(stored, self.other("sample", skip=1), unchanged)
        applied(outcome).erase()
        reopened = dfl.load_run("reference", data=stored.data, model=stored.model)
        if exported(reopened) is not None:
            self.note_keys(keys, reference)

    def measure(self):
        if self.run.folder is not None:
            dfl.influence(self.run, "north")

    def save(self):
        if self.run.folder is None:
            self.run = self.run.save(FOLDER)

    def reopen(self):
        self.run = self.run if self.run.folder is None else self.loaded(FOLDER)

    def erase(self):
        self.run.erase()
        self.run = self.loaded(FOLDER)

    # --- their parts ---

    def choose_the_row(self, data):
        """Return the id of a row of the first peer, or of the first that joins."""
        if self.history.place == "joined":
            return "N5"
        if self.history.kind not in TABLES:
            return "P5"
        trained = [str(name) for name in data.ids]
        if self.history.place != "held-out":
            return max(trained[data.rows(data.roster.index("north"))])
        return max({f"P{k}" for k in range(SITES["north"])}.difference(trained))

    def the_row(self, with_its_peer):
        """Return a request for the row."""
        peer = "new0" if self.history.place == "joined" else "north"
        if with_its_peer:
            return dfl.ForgetRequest.whole_peer(peer)
        if self.history.kind == "tensors":
            return dfl.ForgetRequest.samples(peer, [int(self.name[1:])])
        return dfl.ForgetRequest.records([self.name])

    def model(self, gain=1.0):
        if self.history.model == "ridge-head":
            return "ridge-head"
        convex = "logistic" if self.data.num_classes else "linear"
        if self.history.model != "module":
            return "mlp" if self.history.model == "mlp" else convex
        classes = self.data.num_classes
        module = Module(self.data.store.inputs.shape[1], classes or 1, gain)
        loss = "cross-entropy" if classes else "squared-error"
        return dfl.FlatModel.from_module(module, loss, saw="no_data")

    def loaded(self, folder, gain=1.0):
        return dfl.load_run(
            folder,
            data=None if self.history.is_file else self.data,
            model=self.model(gain) if self.history.model == "module" else None,
        )

    def other(self, size, skip=0):
        """Return a request for samples other than the row."""
        if size == "peer":
            return dfl.ForgetRequest.whole_peer("south")
        if size == "held-out" and self.history.kind in TABLES:
            names = {str(name) for name in self.data.source_records.test_ids}
            return dfl.ForgetRequest.records([sorted(names - {self.name})[self.asked]])
        return dfl.ForgetRequest.samples("east", [self.asked + skip])

    def served(self, run, request, name):
        build = ClipAndNoise if name == "own" else partial(unlearners.build, name)
        protocol = build(**PROTOCOLS[name])
        return self.released(
            lambda: dfl.unlearn(run, request, protocol, folder=run.folder)
        )

    def with_newcomer(self, run, number, shift=0):
        history = self.history
        table = rows(history, NEWCOMERS, "N" * (number + 1))
        table["age"] += shift
        if self.is_other_world:
            table = changed(history, table, self.name)
        samples, ids = (table.drop(columns="label"), table["label"]), None
        if history.kind not in TABLES:
            samples = tensors(table)
            ids = [*table["id"]] if history.kind == "tensors with ids" else None
        return run.join(
            samples, ["north"], name=f"new{number}", ids=ids, forgotten_ids=[]
        )

    def diverged(self, change, variant):
        """Return one of two runs that no setting of a later step tells apart."""
        if change in ("copy", "code") and self.run.folder is not None:
            shutil.rmtree("copy", ignore_errors=True)
            shutil.copytree(FOLDER, "copy")
            run = self.loaded("copy", gain=1.0 + variant * (change == "code"))
            return run if change == "code" else self.with_newcomer(run, 8, variant)
        run = self.run.replaced(folder=None, ledger=self.run.ledger.fork())
        config, store = run.config, run.data.store
        if change == "variable":
            return run
        if change in ("join", "copy"):
            return self.with_newcomer(run, 8, variant)
        if change == "request":
            request = self.other("sample", skip=variant)
            return self.served(run, request, "fine-tune").as_run()
        if change == "rate":
            local = replace(config.local, learning_rate=0.2 + 0.1 * variant)
            return run.replaced(config=replace(config, local=local))
        if change == "models":
            params = run.state.params + 0.01 * (1 + variant)
            return run.replaced(state=replace(run.state, params=params))
        if change == "samples":
            store = replace(store, inputs=store.inputs * (0.8 + 0.1 * variant))
            return replace(run, data=replace(run.data, store=store))
        if change == "code" and self.history.model == "module":
            return run.replaced(model=self.model(gain=2.0 + variant))
        return run.replaced(config=replace(config, kernel=("loop", "vmap")[variant]))

    # --- observations ---

    def released(self, work):
        """Return a run or an outcome, and note the keys that led to its models."""
        with drawn_keys() as keys:
            result = work()
        self.note_keys(keys, result)
        return result

    def note_keys(self, keys, result):
        for key in keys:
            self.values[key].setdefault(state_digest(result.state), self.step)

    def note_what_is_public(self):
        """Note readable files and the export, with the noisy models left out."""
        run = self.run
        if run.privacy is None or math.isinf(run.privacy.epsilon):
            return
        found = files(lambda file: file.stat().st_mode & 0o044)
        if receipt := found.get("erasure-receipt.txt"):
            found["erasure-receipt.txt"] = re.sub(rb"[0-9a-f]{64}", b"", receipt)
        if (export := exported(run)) is not None:
            with safe_open(EXPORT, "pt") as file:
                found["export"] = repr(sorted((file.metadata() or {}).items())).encode()
            if self.history.place == "held-out":  # no model may depend on that row
                found["exported models"] = export
        self.public.append(found | {"module": saved_table(run)})


def applied(outcome):
    if outcome.run.folder is None:
        return outcome.as_run()
    return dfl.commit_outcome(outcome, give_up_privacy=True)


def exported(run):
    """Return the bytes of a run's export, or None if it is refused."""
    with suppress(RefusedError):
        return run.export(EXPORT).read_bytes()
    return None


def saved_table(run):
    """Return the table of a saved module, or None if it has none or is refused."""
    with suppress(RefusedError):
        if run.data.preprocessing is not None:
            saved = pickle.dumps(run.module("east", preprocess=True))
            table = pickle.loads(saved).table
            return repr((table.statistics, table.inputs)).encode()
    return None


def files(is_wanted):
    """Return the contents of some of the run folder's files, without times."""
    found = (x for x in sorted(FOLDER.rglob("*")) if x.is_file() and x.name != "lock")
    return {
        file.relative_to(FOLDER).as_posix(): without_times(file)
        for file in found
        if is_wanted(file)
    }


def without_times(file):
    """Return a file's bytes; a checkpoint has durations, which its checksums cover."""
    contents = file.read_bytes()
    if "ckpt" in file.parts and file.suffix == ".safetensors":
        tensors = load(contents)
        tensors.pop("history.seconds", None)
        return save(tensors)
    if "ckpt" in file.parts:
        contents = re.sub(rb'"sha256": "\w+"', b"", contents)
    return TIMES.sub(b"", contents)


@contextmanager
def drawn_keys():
    """Collect the keys of all secret draws."""
    keys, key = set(), rng.RngTree.key

    def noted(tree, purpose, **place):
        found = key(tree, purpose, **place)
        if purpose in rng.NOISE_PURPOSES or place.get("secret"):
            is_self_check = place.get("request") == "self-check"
            keys.update([] if is_self_check else [found])
        return found

    with mock.patch.object(rng.RngTree, "key", noted):
        yield keys


def secrets_of(seed, step):
    """Make the secrets of a step differ from all others, but not between worlds."""
    numbers = count()

    def token_bytes(size):
        return sha256(f"{seed} {step} {next(numbers)}".encode()).digest()[:size]

    return mock.patch.object(rng, "secrets", mock.Mock(token_bytes=token_bytes))
