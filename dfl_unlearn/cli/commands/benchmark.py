"""``dfl-unlearn benchmark``: the table of protocols against metrics, over seeds."""

import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import typer

from dfl_unlearn._core.notes import Note
from dfl_unlearn._core.validate import identifier, one_of, safe_repr
from dfl_unlearn.cli.commands.sweep import parse_seeds, resumable
from dfl_unlearn.cli.options import (
    AsJson,
    Debug,
    Jobs,
    Quiet,
    RayAddress,
    RayAllowRemote,
    Runs,
)
from dfl_unlearn.cli.output import (
    common,
    display_path,
    print_error,
    print_even_if_quiet,
    print_info,
    print_json,
)
from dfl_unlearn.errors import ConfigError, InvalidArgumentError, ProtocolCrashError

_ARGUMENTS = {
    "topology": "topology",
    "data": "data",
    "model": "model",
    "forget": "request",
    "unlearning": "protocols",
    "training": "config",
    "evaluation.metrics": "metrics",
    "evaluation.influence": "influence",
    "seed": "seeds",
    "sweep.seeds": "seeds",
}
"""Key in a file -> argument of ``benchmark``."""


def _names(what: str) -> Any:
    return typer.Option(metavar="A,B", help=what)


Settings = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[FILE] [key=value]...",
        help="An experiment file, in which topology, data and model may be lists, "
        "and changes to it.",
    ),
]
Topologies = Annotated[str | None, _names("Topologies (default: ring).")]
Datasets = Annotated[str | None, _names("Datasets (default: digits).")]
Models = Annotated[str | None, _names("Models (default: logistic).")]
Requests = Annotated[
    list[str] | None,
    typer.Option(
        metavar="WHAT",
        help="What to forget: peer=3, peer=1,3, class=0, label=dog, ids=A,B, "
        "each-peer or poisoned. May be repeated. Add a round in which it arrives as "
        "in peer=3,round=10.",
    ),
]
Protocols = Annotated[str | None, _names("Protocols and baselines.")]
Metrics = Annotated[str | None, _names("Metrics besides the standard ones.")]
Seeds = Annotated[str | None, _names("Seeds, e.g. 0,1,2 (default: 0).")]
Rounds = Annotated[int | None, typer.Option(help="Rounds of training.")]
Peers = Annotated[
    int | None, typer.Option(help="Peers of a named topology (default: 8).")
]
Name = Annotated[
    str | None,
    typer.Option(help="Name of the folder (default: the file's, or the command's)."),
]
CaseEngine = Annotated[
    str, typer.Option(metavar="processes|ray", help="Backend that runs the cases.")
]


def benchmark(
    settings: Settings = None,
    topology: Topologies = None,
    data: Datasets = None,
    model: Models = None,
    request: Requests = None,
    protocols: Protocols = None,
    metrics: Metrics = None,
    seeds: Seeds = None,
    rounds: Rounds = None,
    peers: Peers = None,
    name: Name = None,
    jobs: Jobs = None,
    engine: CaseEngine = "processes",
    ray_address: RayAddress = None,
    ray_allow_remote: RayAllowRemote = False,
    runs: Runs = None,
    as_json: AsJson = False,
    quiet: Quiet = False,
    debug: Debug = False,
    noise_floor: Annotated[
        bool,
        typer.Option("--noise-floor", help="Add an independently seeded retraining."),
    ] = False,
) -> None:
    """Compare protocols over settings and seeds; write the table as LaTeX and Markdown.

    Example: [bold]dfl-unlearn benchmark --topology ring,server --request class=3
    --protocols fine-tune,retrain --seeds 0,1,2[/bold]. Repeat the command to resume it
    or to add values. A protocol that does not apply gets a note with the reason. If one
    fails, the command exits with the code of the first failure; a crash also prints
    its traceback, and leaves only the CSV table. Without a request, the table
    compares training.
    """
    from dfl_unlearn.experiment.sweeps import failed_cases
    from dfl_unlearn.experiment.sweeps.benchmark import benchmark as run_benchmark
    from dfl_unlearn.reporting.results.missing_results import NOT_APPLICABLE
    from dfl_unlearn.simulation.folder.run_folder import runs_root

    one_of(("processes", "ray"), **{"--engine": engine})
    table = experiment_table(
        settings, topology, data, model, request, protocols, rounds
    )
    name = folder_name(name, table, "benchmark")
    arguments = arguments_of(table, seeds, metrics, needs_request=False)
    arguments |= {"peers": peers, "engine": engine, "progress": not common.quiet}
    folder = runs_root(common.runs) / name
    arguments |= {"ray_address": ray_address, "ray_allow_remote": ray_allow_remote}
    arguments["noise_floor"] = noise_floor
    crash = None
    try:
        with resumable():
            result = run_benchmark(**arguments, folder=folder, jobs=jobs)
    except ProtocolCrashError as error:
        result, crash = error.result, error
    for suffix, export in (("tex", result.to_latex), ("md", result.to_markdown)):
        if crash:  # an earlier table must not pass for this run's
            (folder / f"benchmark.{suffix}").unlink(missing_ok=True)
        else:
            export(folder / f"benchmark.{suffix}")
    result.to_csv(folder / "benchmark.csv")
    if as_json:
        frame = result.to_frame().astype(object)
        rows = frame.where(frame.notna(), None).to_dict("records")
        told = {"folder": str(folder), "rows": rows, "notes": list(result.notes)}
        print_json(told)
    else:
        for line in result.to_text().splitlines():
            print_even_if_quiet(line)
        tables = "benchmark.csv" if crash else "benchmark.tex, .md, .csv"
        print_info(f"Tables: {display_path(folder / tables)}")
        print_info(f"Next: dfl-unlearn report {name}")
    failures = failed_cases(folder)
    failed = [
        failures[trial.case.name]
        for block in result.blocks
        for trial in block.trials
        if trial.case.name in failures and Note.of(trial.reason).kind != NOT_APPLICABLE
    ]
    for traceback in getattr(crash, "__notes__", ()):
        print_error(traceback)
    for failure in failed:
        print_error(f"failed: {failure}")
    if failed:
        sys.exit(failed[0].exit_code)


def experiment_table(
    settings: list[str] | None,
    topology: str | None,
    data: str | None,
    model: str | None,
    request: list[str] | None,
    protocols: str | None,
    rounds: int | None,
) -> dict[str, Any]:
    """Return the tables of the experiment file, with the options applied."""
    from dfl_unlearn._core.files.config_file import parse_override, read_config_file
    from dfl_unlearn.experiment import override

    changes, table = list(settings or ()), dict[str, Any]()
    if changes and "=" not in changes[0]:
        file = Path(changes.pop(0))
        table = {"name": file.stem, **read_config_file(file)}
    listed = {"topology": topology, "data": data, "model": model}
    for key, text in {**listed, "unlearning": protocols}.items():
        if text is not None:
            forms = [{"use": word.strip()} for word in text.split(",")]
            table[key] = forms[0] if key in listed and len(forms) == 1 else forms
    if request:
        table["forget"] = list(map(_parse_request, request))
    for key, default in (
        ("topology", "ring"),
        ("data", "digits"),
        ("model", "logistic"),
    ):
        table.setdefault(key, {"use": default})
    table.setdefault("training", {})
    if rounds is not None:
        changes.append(f"training.rounds={rounds}")
    for text in changes:
        override(table, *parse_override(text))
    return table


def folder_name(given: str | None, table: Mapping[str, Any], default: str) -> str:
    """Return the validated ``--name``, or else that of the file or the command."""
    named: dict[str, Any] = {
        "--name": table.get("name", default) if given is None else given
    }
    identifier(**named)
    return str(named["--name"])


def _parse_request(text: str) -> dict[str, Any]:
    if dated := re.fullmatch("(.+),round=([0-9]{1,9})", text):
        return _parse_forget_set(dated[1]) | {"round": int(dated[2])}
    return _parse_forget_set(text)


def _parse_forget_set(text: str) -> dict[str, Any]:
    kind, _, value = text.partition("=")
    words = [
        int(w) if re.fullmatch("0|-?[1-9][0-9]{0,8}", w) else w
        for w in value.split(",")
    ]
    if text in ("each-peer", "poisoned"):
        return {"kind": text}
    if kind == "peer" and value:
        return {"kind": kind, "peers": words}
    if kind == "ids" and value:
        return {"kind": "records", "ids": value.split(",")}
    if kind == "label" and value:
        return {"kind": "class", "label": value}
    if kind == "class" and len(words) == 1 and isinstance(words[0], int):
        return {"kind": kind, "class_id": words[0]}
    raise InvalidArgumentError(
        "--request: must be peer=3, peer=1,3, class=0, label=dog, ids=A,B, each-peer "
        f"or poisoned, got {safe_repr(text)}; give other requests as [[forget]] in a "
        "file"
    )


def arguments_of(
    table: Mapping[str, Any],
    seeds: str | None,
    metrics: str | None,
    *,
    needs_request: bool = True,
) -> dict[str, Any]:
    """Return the arguments of ``benchmark`` that tables and two options give."""
    flat: dict[str, Any] = {}
    for key, value in table.items():
        if key in ("evaluation", "sweep") and isinstance(value, Mapping):
            flat |= {f"{key}.{inner}": item for inner, item in value.items()}
        elif key not in ("name", "execution", "report"):  # these affect no result
            flat[key] = value
    if unknown := sorted(flat.keys() - _ARGUMENTS.keys()):
        raise ConfigError(
            f"benchmark: settings must be among {', '.join(_ARGUMENTS)}, got "
            f"{safe_repr(unknown[0])}; remove it, or use dfl-unlearn sweep"
        )
    if "forget" not in flat and (needs_request or "unlearning" in flat):
        raise InvalidArgumentError(
            "--request: must be given, got none; e.g. --request peer=3, or [[forget]] "
            "in a file"
        )
    if flat.get("evaluation.metrics") == "default":
        del flat["evaluation.metrics"]
    if seeds is not None:
        flat["sweep.seeds"] = parse_seeds(seeds)
    if metrics is not None:
        flat["evaluation.metrics"] = metrics.split(",")
    return {name: flat[key] for key, name in _ARGUMENTS.items() if key in flat}
