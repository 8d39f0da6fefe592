"""Draw random mutants of the certified core, and print those that its tests miss.

Run from the repository, on Linux: ``python -m tests.mutations.draw --seed 1``.

The tests run once without a mutant, which records the expressions that each reaches.
Each mutant then lives in a forked process, where the tests that reach it run until one
fails. So no source file is changed, and torch is imported only once. A mutant that is
``stopped`` or ``unclear`` has not been killed: look at it as at a survivor.
"""

import argparse
import hashlib
import importlib
import json
import multiprocessing
import random
import signal
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest
from _pytest.runner import runtestprotocol

from tests.mutations import mutants

ROOT = Path(__file__).resolve().parents[2]
# Below both dfl_unlearn/ and tests/.
FOLDERS = (
    "accounting",
    "unlearning/certificates",
    "unlearning/protocols/newton",
    "unlearning/protocols/one_shot",
    "unlearning/protocols/rr_du",
)
SOURCES = [
    path
    for folder in FOLDERS
    for path in sorted((ROOT / "dfl_unlearn" / folder).rglob("*.py"))
]
RECORD = ROOT / "build" / "mutation-coverage.json"
# Imported once before forking, where the package and the tests import them late.
LIBRARIES = (
    "scipy.stats",
    "scipy.signal",
    "sklearn.datasets",
    "networkx",
    "torch._dynamo",
    "opacus",
)


def say(line):
    sys.__stdout__.write(line + "\n")
    sys.__stdout__.flush()


def in_fork(function, *args):
    """Return a function's result from a forked process, or ``None`` if that dies."""
    context = multiprocessing.get_context("fork")
    reader, writer = context.Pipe(duplex=False)
    process = context.Process(target=lambda: writer.send(function(*args)))
    process.start()
    writer.close()
    try:
        return reader.recv()
    except EOFError:
        return None
    finally:
        process.kill()
        process.join()


def outcomes(tests):
    """Run tests in order, and yield each with whether it failed."""
    for test, following in zip(tests, [*tests[1:], None], strict=False):
        reports = runtestprotocol(test, log=False, nextitem=following)
        yield test, any(report.failed for report in reports)


def digest(path):
    return hashlib.sha256(path.read_bytes()).hexdigest()


class Draw:
    """A pytest plugin that tries mutants in place of the usual loop over tests."""

    def __init__(self, options):
        self.options = options

    def pytest_collection(self):
        from hypothesis import Phase, settings

        phases = (Phase.explicit, Phase.generate)
        settings.register_profile(
            "draw", deadline=None, derandomize=True, phases=phases
        )
        settings.load_profile("draw")

    def pytest_runtestloop(self, session):
        if session.testsfailed:
            pytest.exit("the tests cannot be collected", 1)
        for library in LIBRARIES:
            with suppress(ImportError):
                importlib.import_module(library)
        for path in SOURCES:
            parts = path.relative_to(ROOT).with_suffix("").parts
            importlib.import_module(".".join(parts).removesuffix(".__init__"))
        self.functions = mutants.live_functions(SOURCES)
        self.tests = session.items
        self.load_coverage()
        self.draw()
        return True

    def load_coverage(self):
        """Record what the tests reach; ``--reuse`` keeps unchanged test files' part."""
        self.coverage = json.loads(RECORD.read_text()) if self.options.reuse else {}
        new_tests = [
            test
            for test in self.tests
            if self.coverage.get(test.nodeid, {}).get("file") != digest(test.path)
        ]
        passed = in_fork(self.record, new_tests)
        self.coverage |= passed
        RECORD.parent.mkdir(exist_ok=True)
        RECORD.write_text(json.dumps(self.coverage))
        if failed := [test.nodeid for test in new_tests if test.nodeid not in passed]:
            pytest.exit(f"these tests fail without a mutant: {failed}", 1)
        say(f"{len(self.tests)} tests pass without a mutant ({len(passed)} ran now)")

    def record(self, tests):
        for path, functions in self.functions.items():
            mutants.trace(path, functions)
        coverage = {}
        start = time.process_time()
        for test, failed in outcomes(tests):
            if not failed:
                coverage[test.nodeid] = {
                    "file": digest(test.path),
                    "seconds": time.process_time() - start,
                    "sites": sorted(mutants.REACHED),
                }
            mutants.REACHED.clear()
            start = time.process_time()
        return coverage

    def draw(self):
        options = self.options
        population = [
            mutant
            for path in SOURCES
            for mutant in mutants.mutants_of(path)
            if any(text in mutant.description for text in options.only)
        ]
        count = min(options.count, len(population))
        say(f"seed {options.seed}: {count} of {len(population)} mutants")
        verdicts = Counter()
        for mutant in random.Random(options.seed).sample(population, count):
            verdict, detail = self.judge(mutant)
            verdicts[verdict] += 1
            say(f"{verdict:9}{mutant.description}  [{detail}]")
        say(", ".join(f"{number} {verdict}" for verdict, number in verdicts.items()))

    def seconds(self, test):
        return self.coverage[test.nodeid]["seconds"]

    def tests_reaching(self, mutant):
        """Reference loops first, then by cost; a function's k-th case counts k-fold."""
        site = mutants.site_name(mutant.path, mutant.site)
        cases = Counter()
        costs = {}
        for test in sorted(self.tests, key=self.seconds):
            if site in self.coverage[test.nodeid]["sites"]:
                cases[test.function] += 1
                is_loop = test.path.stem.endswith("_against_loops")
                costs[test] = (not is_loop, self.seconds(test) * cases[test.function])
        return sorted(costs, key=costs.get)

    def judge(self, mutant):
        tests = self.tests_reaching(mutant)
        result = in_fork(self.first_failure, tests, mutant)
        if result is None:
            return "stopped", "a test crashed or did not end"
        failed, count = result
        if not failed:
            return "survived", f"{count} of the {len(tests)} tests that reach it"
        killer = tests[count - 1]
        if in_fork(self.first_failure, tests[:count], None) != (False, count):
            return "unclear", f"the tests up to {killer.nodeid} fail without it too"
        return "killed", killer.nodeid

    def first_failure(self, tests, mutant):
        """Return whether a test failed within the time limit, and how many ran."""
        if mutant is not None:
            mutant.plant(self.functions[mutant.path])
        results = outcomes(tests)
        for count, test in enumerate(tests, 1):
            # This timer counts CPU time, and its signal ends the process. It leaves
            # room for shared fixtures, whose time was recorded with an earlier test.
            signal.setitimer(signal.ITIMER_PROF, 40 + 3 * self.seconds(test))
            _, failed = next(results)
            if failed or (mutant and time.process_time() > self.options.seconds):
                return failed, count
        return False, len(tests)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("--seed", type=int, required=True)
    add("--count", type=int, default=60, help="number of mutants")
    add("--seconds", type=float, default=10, help="CPU time for each mutant's tests")
    add("--only", nargs="+", default=[""], help="texts of mutants, such as rdp.py:120")
    add("--reuse", action="store_true", help="only tests changed since the last draw")
    folders = [str(ROOT / "tests" / folder) for folder in FOLDERS]
    marks = "not slow and not chaos and not ray and not data"
    arguments = [*folders, "-m", marks, "-qq", "--tb=no", "--capture=sys"]
    return pytest.main(arguments, plugins=[Draw(parser.parse_args())])


if __name__ == "__main__":
    sys.exit(main())
