"""``dfl-unlearn ledger``: show the privacy budget that a run has spent."""

from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from dfl_unlearn.cli.locate_and_run import find_run_folder
from dfl_unlearn.cli.options import AsJson, Debug, RunName, Runs, set_common_options
from dfl_unlearn.cli.output import common, json_text, print_even_if_quiet, print_info

if TYPE_CHECKING:
    from dfl_unlearn.accounting.bounds.prv_crosscheck import SecondOpinion
    from dfl_unlearn.reporting.results.ledgers import RunLedgers


def ledger(
    run_name: RunName,
    owner: Annotated[
        str | None, typer.Option(help="Show only this data owner, e.g. peer:3.")
    ] = None,
    observer: Annotated[
        str | None,
        typer.Option(
            help="Show only this observer: peer:0, public, or a colluding set such as "
            "'{peer:0,peer:3}'."
        ),
    ] = None,
    delta: Annotated[
        float | None, typer.Option(help="Report epsilon at this delta.")
    ] = None,
    verify: Annotated[
        bool, typer.Option("--verify", help="Only verify the ledger's hash chain.")
    ] = False,
    runs: Runs = None,
    as_json: AsJson = False,
    debug: Debug = False,
    second_opinion: Annotated[
        bool,
        typer.Option(
            "--second-opinion",
            help="Only compare the epsilon of private training with that of Opacus's "
            "PRV accountant.",
        ),
    ] = False,
) -> None:
    """Show the privacy budget spent, per data owner and observer.

    Example with two colluding observers: [bold]dfl-unlearn ledger demo --observer
    '{peer:0,peer:3}'[/bold].
    """
    set_common_options(runs, as_json, False, debug)

    from dfl_unlearn.accounting.ledger.composition import format_rows
    from dfl_unlearn.reporting.results.ledgers import RunLedgers

    books = RunLedgers.of(find_run_folder(run_name))
    if verify:
        heads = books.verify()
        if common.as_json:
            print_even_if_quiet(json_text(heads))
        for title, head in heads.items() if not common.as_json else ():
            print_even_if_quiet(
                f"{books.describe(title)}: {head['entries']} entries, chain intact"
            )
        return
    if second_opinion:
        both = _compare_accountants(books, delta)
        print_even_if_quiet(json_text(asdict(both)) if common.as_json else str(both))
        return
    found = books.rows(owner=owner, observer=observer, delta=delta)
    if common.as_json:
        print_even_if_quiet(
            json_text({k: [asdict(row) for row in rows] for k, rows in found.items()})
        )
        return
    for title, rows in found.items():
        if not rows:
            print_even_if_quiet(f"{books.describe(title)}: no noisy release")
            continue
        print_even_if_quiet(f"{books.describe(title)}:")
        for line in format_rows(rows, rows[0].delta).split("\n"):
            print_even_if_quiet(f"  {line}")
    if any(found.values()):
        print_info("")
        private = any(row.owner == "*" for rows in found.values() for row in rows)
        print_info(
            "Messages sent before a request cannot be recalled; their per-sample ε "
            "is listed under owner *."
            if private
            else "Messages sent before a request have no ε guarantee and cannot be "
            "recalled."
        )


def _compare_accountants(books: "RunLedgers", delta: float | None) -> "SecondOpinion":
    """Return both accountants' epsilon for private training, at the ledger's delta."""
    from dfl_unlearn.accounting.bounds.prv_crosscheck import second_opinion
    from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
    from dfl_unlearn.reporting.results.ledgers import COMMITTED

    rows = books.rows(delta=delta)[COMMITTED]
    book = PrivacyLedger.load(books.folder.path(books.places[COMMITTED]))
    return second_opinion(book, rows[0].delta) if rows else second_opinion(book)
