"""``dfl-unlearn unlearn``: forget in a finished run."""

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Annotated, Any

import typer

from dfl_unlearn._base.validate import clean, show
from dfl_unlearn.cli.options import (
    AsJson,
    Debug,
    Large,
    Quiet,
    RunName,
    Runs,
    set_common,
)
from dfl_unlearn.cli.output import (
    common,
    json_text,
    outcome_json,
    put,
    say,
    tell_outcome,
    tell_place,
)
from dfl_unlearn.cli.work import find_run_folder, with_fields
from dfl_unlearn.errors import InvalidArgumentError, MissingInputError

if TYPE_CHECKING:
    from dfl_unlearn.data.forget import ForgetRequest
    from dfl_unlearn.unlearning.contracts import Outcome, UnlearningProtocol


def unlearn(
    run_name: RunName,
    fields: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[field=value]...", help="Fields of the protocol, e.g. epsilon=0.5"
        ),
    ] = None,
    peer: Annotated[
        str | None, typer.Option(help="Whose data: a peer's number, or its name.")
    ] = None,
    indices: Annotated[
        str | None, typer.Option(help="Its rows, e.g. 0,4,17 (with --peer).")
    ] = None,
    fraction: Annotated[
        float | None, typer.Option(help="A share of its rows, in (0, 1].")
    ] = None,
    whole: Annotated[
        bool, typer.Option("--all", help="All its rows; it goes on relaying.")
    ] = False,
    leave: Annotated[
        bool, typer.Option("--leave", help="All its rows, and it leaves the network.")
    ] = False,
    class_id: Annotated[
        int | None,
        typer.Option("--class", help="All rows of a class, of all peers or of --peer."),
    ] = None,
    request_file: Annotated[
        Path | None,
        typer.Option(
            "--request",
            metavar="FILE",
            help="A request as a TOML file, or several under [[forget]], in order.",
        ),
    ] = None,
    coalesce: Annotated[
        bool,
        typer.Option(
            "--coalesce", help="Carry out several requests as one: one release."
        ),
    ] = False,
    protocol: Annotated[
        str,
        typer.Option(help="How; see: dfl-unlearn list protocols, and list baselines"),
    ] = "newton-fisher",
    screen: Annotated[
        bool,
        typer.Option(
            "--screen",
            help="Refuse more than 10 % of an owner's rows per 100 rounds; hold an "
            "outcome for review that costs more than 5 points of accuracy.",
        ),
    ] = False,
    no_reference: Annotated[
        bool, typer.Option("--no-reference", help="Do not retrain to compare with.")
    ] = False,
    commit: Annotated[
        bool,
        typer.Option(
            "--commit", help="Make the outcome the run's state; else it is a trial."
        ),
    ] = False,
    keep_checkpoints: Annotated[
        bool,
        typer.Option(
            "--keep-checkpoints",
            help="Keep states from before the request on disk, with --commit.",
        ),
    ] = False,
    allow_large: Large = False,
    runs: Runs = None,
    as_json: AsJson = False,
    quiet: Quiet = False,
    debug: Debug = False,
) -> None:
    """Forget data in a finished run.

    Examples: [bold]dfl-unlearn unlearn demo --peer 3 --fraction 0.1[/bold],
    [bold]dfl-unlearn unlearn demo --peer 5 --all --protocol retrain[/bold],
    [bold]dfl-unlearn unlearn demo --peer 3 --indices 0,4 epsilon=0.5 --commit[/bold].
    """
    set_common(runs, as_json, quiet, debug)
    from dfl_unlearn.engine.run import load_run
    from dfl_unlearn.engine.training.memory import large_allowed
    from dfl_unlearn.evaluation.view import evaluate
    from dfl_unlearn.unlearning.apply import unlearn as carry_out
    from dfl_unlearn.unlearning.contracts import unlearners
    from dfl_unlearn.unlearning.kept.store import commit_outcome, kept_certificate
    from dfl_unlearn.unlearning.screening import Screening

    how: UnlearningProtocol = with_fields(unlearners.get(protocol), fields, protocol)
    ways = (indices, fraction, whole, class_id, request_file, leave)
    requests = parse_requests(peer, *ways)  # what is wrong in itself is said at once
    trained = load_run(find_run_folder(run_name))
    if peer is not None:
        requests = parse_requests(_parse_peer(peer, trained.topology.labels), *ways)
    folder = trained.folder
    done: list[dict[str, Any]] = []
    last: Outcome | None = None
    try:
        for given_request in [requests] if coalesce else [[one] for one in requests]:
            if last is not None and not commit:
                trained = last.as_run()
            with large_allowed(allow_large):
                outcome = carry_out(
                    trained,
                    given_request,
                    how,
                    reference=not no_reference,
                    coalesce=coalesce,
                    screening=Screening() if screen else None,
                    keep_checkpoints=keep_checkpoints,
                    folder=folder,
                )
            table = evaluate(outcome)
            if outcome.status != "complete" and commit:
                tell_outcome(outcome, table)  # what is refused next
            if commit:
                trained = commit_outcome(outcome)
                outcome = replace(outcome, certificate=kept_certificate(outcome))
            tell_outcome(outcome, table)
            last = outcome
            done.append(outcome_json(outcome, table) | {"committed": commit})
    finally:
        if common.as_json and 0 < len(done) < (1 if coalesce else len(requests)):
            put(json_text({"outcomes": done}))  # those before the one that failed
    if common.as_json:
        put(json_text(done[0] if len(done) == 1 else {"outcomes": done}))
        return
    say("")
    if commit:
        say(f"Committed: {folder} now holds the new state.")
    else:
        say(
            "A trial: the run is as it was. Page with all trials: "
            f"dfl-unlearn report {quote(clean(run_name))}"
        )
    assert folder is not None
    tell_place(folder)


def _parse_peer(text: str, labels: Sequence[str]) -> int | str:
    """Return the peer that was typed: its number if there is one, else its name."""
    number = int(text) if re.fullmatch(r"\s*[+-]?[0-9]{1,18}\s*", text) else None
    if number is None or (text in labels and str(number) != text):
        return text
    return text if number >= len(labels) and text in labels else number


def parse_requests(
    peer: int | str | None,
    indices: str | None,
    fraction: float | None,
    whole: bool,
    class_id: int | None,
    file: Path | None,
    leave: bool = False,
) -> "list[ForgetRequest]":
    """Return the one request that the options describe, or all those of a file."""
    from dfl_unlearn.data.forget import ForgetRequest

    ways = {
        "--request": file is not None,
        "--class": class_id is not None,
        "--indices": indices is not None,
        "--fraction": fraction is not None,
        "--all": whole and not leave,
        "--leave": leave,
    }
    chosen = [name for name, given in ways.items() if given]
    if not chosen:
        raise MissingInputError(
            "request: say what to forget: --peer I with --indices, --fraction or "
            "--all; --class C, of all peers or of --peer I; or --request FILE.toml"
        )
    if len(chosen) > 1:
        raise InvalidArgumentError(
            f"request: {' and '.join(chosen)} cannot be combined; give one"
        )
    if peer is None and chosen[0] in ("--indices", "--fraction", "--all", "--leave"):
        raise InvalidArgumentError(f"request: {chosen[0]} needs --peer; say whose rows")
    if peer is not None and chosen[0] == "--request":
        raise InvalidArgumentError(
            f"request: --request takes no --peer, got {clean(str(peer))}; say "
            "whose rows in the file, by peer or peers"
        )
    if file is not None:
        from dfl_unlearn._base.strict import read_strict
        from dfl_unlearn._files.config_file import read_config_file
        from dfl_unlearn.sections import RequestForm, RequestList

        content = read_config_file(file)
        if "forget" not in content:
            return [read_strict(RequestForm, content, file.name).build()]
        forms = {ForgetRequest: RequestForm}
        return list(read_strict(RequestList, content, file.name, forms=forms).forget)
    if class_id is not None:
        return [ForgetRequest.class_(class_id, None if peer is None else [peer])]
    assert peer is not None
    if whole or leave:
        return [ForgetRequest.whole_peer(peer, departure="leave" if leave else "relay")]
    if fraction is not None:
        return [ForgetRequest.samples(peer, fraction=fraction)]
    assert indices is not None
    try:
        rows = [int(part) for part in indices.split(",")]
    except ValueError:
        raise InvalidArgumentError(
            f"--indices: must be integers with commas between, got {show(indices)}"
        ) from None
    return [ForgetRequest.samples(peer, indices=rows)]
