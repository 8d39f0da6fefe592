"""Regenerate the committed tables and figures in ``experiments/expected``.

    python experiments/regenerate.py --list            # the state of every job
    python experiments/regenerate.py reconstruction    # jobs or files, by name
    python experiments/regenerate.py                   # all that are not current; hours

A job runs its script in ``runs/regenerate/<job>-<digest>``. The digest covers the
package, the script with the helpers and recipes that it imports, and the installed
libraries. The same command therefore resumes after an interruption, and never reads
cases, models or features that other code cached. A job's committed files are replaced
only if it succeeded. ``<job>.record.json`` beside them then holds the commit, settings
and hardware. The exit code is 1 if a job failed; the other jobs still run.
"""

import argparse
import fcntl
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import time
from dataclasses import dataclass
from hashlib import sha256
from importlib import metadata
from pathlib import Path
from typing import Any

from dfl_unlearn._core.files.atomic_write import write_file
from dfl_unlearn.engine.available_resources import cores

ROOT = Path(__file__).resolve().parents[1]


@dataclass(frozen=True, kw_only=True)
class Job:
    """The calls of one script that produce some committed files.

    Attributes:
        name: Name of the job and of its record.
        script: Path below ``experiments``.
        files: Path below the script's output folder, by committed name.
        calls: The overrides of each call of the full preset. The calls share their
            output folder, and the files are taken after the last.
        expected_errors: Prefixes of the errors that count as a sweep case's result.
    """

    name: str
    script: str
    files: dict[str, str]
    calls: tuple[tuple[str, ...], ...] = ((),)
    expected_errors: tuple[str, ...] = ()


def job(name: str, *outputs: str, script: str = "", **more: Any) -> Job:
    """Return a job.

    The output ``a.csv`` is committed as ``<name>.csv``, and ``b=a.csv`` as
    ``<name>_b.csv``. The script is ``<name>.py`` unless given.
    """
    files = {}
    for output in outputs:
        part, _, path = output.rpartition("=")
        files[name + (f"_{part}" if part else "") + Path(path).suffix] = path
    return Job(name=name, script=script or f"{name}.py", files=files, **more)


MNIST = ('data=["mnist"]', 'places=["one model"]')
MANIF = '"manif-smc, input","manif-centroid","fine-tune","salun","scrub"'
MANIF_ON_MNIST = (
    f'methods=["manif-smc",{MANIF},"l1-sparse","sfron","sfron + dual",'
    '"boundary-shrink"]'
)
DUAL_PAIRS = [
    base + variant
    for base in ("neg-grad-plus", "salun", "scrub", "sfron")
    for variant in ("", " + dual")
]
CIFAR = ('data=["cifar10"]', 'places=["one model"]', 'settings=["random-10"]')
JOBS = (
    job("audit_grid", "table.csv"),
    job("audit_tight", "table.csv"),
    job("certified_images", "table.csv", "certified_images.png"),
    job("certified_networks", "table.csv", "accuracy.png"),
    job("certified_rewind", "table.csv", "certified_rewind.png"),
    job("certified_rewind_nonconvex", "table.csv"),
    job("churn", "table.csv", "rounds.png"),
    job("compare_methods", "table.csv", "dual=dual.csv", "compare_methods.png"),
    job(
        "compare_methods_manif",
        "table.csv",
        script="compare_methods.py",
        calls=((*MNIST, MANIF_ON_MNIST, "seeds=[300,301,302]", "extra_metrics=false"),),
    ),
    job(
        "compare_methods_manif_cifar10",
        "table.csv",
        script="compare_methods.py",
        calls=((*CIFAR, f"methods=[{MANIF}]", "seeds=[300]", "extra_metrics=false"),),
    ),
    job(
        "compare_methods_mnist",
        "dual=dual.csv",
        script="compare_methods.py",
        calls=((*MNIST, f"methods={json.dumps(DUAL_PAIRS)}", "extra_metrics=false"),),
    ),
    job("deletion_capacity", "table.csv", "deletion_capacity.png"),
    job("dilution", "table.csv", "dilution.png"),
    job("epidemic_learning", "table.csv", "accuracy.png"),
    job("gossip_algorithms", "table.csv", "gossip_algorithms.png"),
    job(
        "graph_unlearning_verify",
        "table.csv",
        "lines=lines.csv",
        calls=((), ('graphs=["coauthor-cs"]', 'backbones=["gcn"]', "epochs=50")),
    ),
    job("influence_spread", "table.csv"),
    job("lm_lune", "table.csv", "ring=ring.csv"),
    job("lm_reinfection", "table.csv", "known.png"),
    job("lm_stealthy_attack", "table.csv", "utility.png"),
    job("lm_tofu_tiny", "table.csv"),
    job("mnist_forgetting", "table.csv"),
    job("one_shot", "convex=convex.csv", "networks=networks.csv", "one_shot.png"),
    job("pairwise_privacy", "table.csv", "epsilon.png"),
    job("poisoned_peer", "table.csv", "reach.png"),
    job("random_conv", "table.csv"),
    job("reconstruction", "summary.csv"),
    job("reproduce_ahsan2026", "table.csv", script="reproduce/ahsan2026.py"),
    job(
        "reproduce_lamri2026",
        "table.csv",
        "summary.md",
        "lamri2026.png",
        script="reproduce/lamri2026.py",
    ),
    job(
        "reproduce_wu2026",
        "removal=removal.csv",
        "slopes=slopes.csv",
        "wu2026.png",
        script="reproduce/wu2026.py",
    ),
    job("server_baselines", "server_baselines.csv", "server_baselines.png"),
    job("sweep_privacy", "full/table.csv", "full/figures/privacy-utility.png"),
    job(
        "sweep_topology",
        "full/families.csv",
        "correlations=full/correlations.csv",
        "full/figures/front-against-gap.png",
    ),
    job(
        "unlearning_benchmark",
        "unlearning_benchmark.csv",
        "unlearning_benchmark.png",
        "summary=unlearning_benchmark_summary.md",
        expected_errors=("UnsupportedRequestError:", "UnsupportedModelError:"),
    ),
    job("vlm_siu", "table.csv", "answers.png"),
    job(
        "vlm_siu_smolvlm",
        "smolvlm.csv",
        script="vlm_siu.py",
        calls=(("pretrained=true",),),
    ),
    job("walks", "table.csv"),
)


class JobError(Exception):
    """A job did not produce its files."""


def main(arguments: list[str] | None = None) -> None:
    """Run the script."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", help="jobs or committed files; default all")
    parser.add_argument("--list", action="store_true", help="show states; run nothing")
    args = parser.parse_args(arguments)
    owners = {name: one for one in JOBS for name in (one.name, *one.files)}
    for name in args.names:
        if Path(name).name not in owners:
            parser.error(f"names: must be a job or its file, got {name!r}; see --list")
    named = [owners[Path(name).name] for name in args.names]
    failed = []
    for one in [one for one in JOBS if one in named or not named]:
        found = state(one)
        print(f"{one.name:28} {found:32} {' '.join(one.files)}", flush=True)
        if args.list or found.startswith("current"):
            continue
        try:
            regenerate(one)
        except JobError as error:
            print(f"{one.name}: files not replaced: {error}", file=sys.stderr)
            failed.append(one.name)
        else:
            print(f"{one.name}: replaced; check the text that quotes these files")
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


def expected(name: str) -> Path:
    """Return the path of a committed file."""
    return ROOT / "experiments" / "expected" / name


def state(one: Job) -> str:
    """Return whether a job's files come from the present code, in words."""
    path = expected(f"{one.name}.record.json")
    if not path.is_file():
        return "no record"
    record = json.loads(path.read_text())
    present = [name for name in one.files if expected(name).is_file()]
    if record["files"] != {n: digest(expected(n).read_bytes()) for n in present}:
        return "files differ from the record"
    same = record["code"] == code_digest(one)
    return f"{'current' if same else 'older'}: {record['commit']}"


def regenerate(one: Job) -> None:
    """Run the calls that are not complete, then replace the job's files and record."""
    from dfl_unlearn.engine.rounds.evaluation_and_run_digest import versions

    code, commit = code_digest(one), commit_of(one)
    libraries = sorted({f"{d.name}=={d.version}" for d in metadata.distributions()})
    key = digest(repr((code, sys.version, libraries)).encode())
    folder = ROOT / "runs" / "regenerate" / f"{one.name}-{key}"
    folder.mkdir(parents=True, exist_ok=True)
    done = [folder / f"call-{number}" for number in range(len(one.calls))]
    with (folder / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise JobError(f"another process uses {folder}; wait for it") from None
        for overrides, results in zip(one.calls, done, strict=True):
            if results.is_dir():
                continue
            try:
                call(one, overrides, results, lock.fileno())
            finally:
                if code_digest(one) != code:  # the cache may mix both versions
                    shutil.rmtree(folder)
                    raise JobError("the code changed during the run; run it again")
    contents = {name: (done[-1] / name).read_bytes() for name in one.files}
    record = {
        "commit": commit,
        "code": code,
        "script": one.script,
        "calls": [json.loads((results / "call.json").read_text()) for results in done],
        "versions": versions(),
        "files": {name: digest(content) for name, content in contents.items()},
    }
    contents[f"{one.name}.record.json"] = f"{json.dumps(record, indent=2)}\n".encode()
    for name, content in contents.items():  # the record last
        write_file(expected(name), content)


def call(one: Job, overrides: tuple[str, ...], results: Path, lock: int) -> None:
    """Run a script once, and create ``results`` with its outputs if it succeeds."""
    folder, script = results.parent, ROOT / "experiments" / one.script
    part = results.with_suffix(".part")
    part.mkdir(exist_ok=True)
    arguments = ["--preset", "full", *overrides]
    began = time.monotonic()
    code = subprocess.run(
        [sys.executable, script, *arguments],
        cwd=folder,
        env=environment(folder) | {"DFL_UNLEARN_SETTINGS": str(part / "settings.json")},
        pass_fds=[lock],  # a script that outlives this process keeps the folder locked
    ).returncode
    if code:
        raise JobError(f"{one.script} exited with code {code} in {folder}")
    output = folder / "runs" / script.stem
    for plan in output.rglob("sweep.json"):  # a sweep outlasts its failed cases
        from dfl_unlearn.reporting.results.sweep_view import SweepView

        left = [c for c in SweepView.open(plan.parent).cases if c.status != "done"]
        if not all((case.error or "").startswith(one.expected_errors) for case in left):
            raise JobError(f"{plan.parent} has incomplete cases; run it again")
    for name, path in one.files.items():
        if not (output / path).is_file():
            raise JobError(f"{one.script} did not write {output / path}")
        write_file(part / name, (output / path).read_bytes())
    facts = {
        "arguments": arguments,
        "settings": json.loads((part / "settings.json").read_text()),
        "hardware": hardware(),
        "minutes": round((time.monotonic() - began) / 60, 1),  # since the last resume
    }
    write_file(part / "call.json", json.dumps(facts).encode())
    part.rename(results)


def environment(folder: Path) -> dict[str, str]:
    """Return variables for this checkout and a private cache; downloads are shared."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache")
    shared = {
        "DFL_UNLEARN_DATA": cache / "dfl_unlearn",
        "HF_HOME": cache / "huggingface",
        "TORCH_HOME": cache / "torch",
    }
    found = dict(os.environ, XDG_CACHE_HOME=str(folder / "cache"))
    for name, default in shared.items():
        found[name] = str(Path(found.get(name) or default).expanduser().absolute())
    paths = filter(None, [str(ROOT), found.get("PYTHONPATH")])
    return found | {"PYTHONPATH": os.pathsep.join(paths)}


def sources(one: Job) -> list[Path]:
    """Return a job's script, the helpers and recipes it imports, and the package."""
    scripts = ROOT / "experiments"
    found = [scripts / one.script]
    for path in found:  # grows by the imports of each file
        for name in re.findall(r"^ *(?:from|import) (\w+)", path.read_text(), re.M):
            for helper in (path.with_name(f"{name}.py"), scripts / f"{name}.py"):
                if helper.is_file() and helper not in found:
                    found.append(helper)
    if scripts / "method_recipes.py" in found:
        found += (scripts / "recipes").glob("*.toml")
    package = (ROOT / "dfl_unlearn").rglob("[!.]*")
    found += [p for p in package if p.is_file() and "__pycache__" not in p.parts]
    return sorted(found)


def code_digest(one: Job) -> str:
    """Return a digest of a job's definition and sources."""
    files = [(str(p.relative_to(ROOT)), digest(p.read_bytes())) for p in sources(one)]
    return digest(repr((one, files)).encode())


def digest(content: bytes) -> str:
    """Return 16 hexadecimal digits of the SHA-256 hash."""
    return sha256(content).hexdigest()[:16]


def commit_of(one: Job) -> str:
    """Return the commit, with ``-dirty`` if the job's sources differ from it."""

    def git(*words: str | Path) -> str:
        return subprocess.check_output(["git", *words], cwd=ROOT, text=True).strip()

    try:
        commit = git("rev-parse", "--short=12", "HEAD")
        changed = git("status", "--porcelain", "--", "dfl_unlearn", *sources(one))
    except (OSError, subprocess.CalledProcessError):
        return "unknown"
    return commit + ("-dirty" if changed else "")


def hardware() -> dict[str, Any]:
    """Return the processor, the number of usable cores and the operating system."""
    info = Path("/proc/cpuinfo")
    text = info.read_text() if info.is_file() else ""
    names = re.findall(r"^model name\s*: (.*)", text, re.M)
    return {
        "processor": names[0] if names else platform.processor(),
        "cores": cores(),
        "system": f"{platform.system()} {platform.machine()}",
    }


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        print("interrupted; the same command resumes", file=sys.stderr)
        sys.exit(130)
