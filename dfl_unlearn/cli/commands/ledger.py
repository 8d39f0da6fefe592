"""``dfl-unlearn ledger``: show the privacy budget that a run has spent."""

from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Annotated

import typer

from dfl_unlearn._core.terminal_text import aligned
from dfl_unlearn.cli.locate_and_run import find_run_folder
from dfl_unlearn.cli.options import AsJson, Debug, RunName, Runs
from dfl_unlearn.cli.output import common, print_even_if_quiet, print_info, print_json
from dfl_unlearn.errors import DflUnlearnError, InvalidArgumentError

if TYPE_CHECKING:
    from dfl_unlearn._core.roster import Roster
    from dfl_unlearn.accounting.bounds.prv_crosscheck import SecondOpinion
    from dfl_unlearn.accounting.ledger.composition import LedgerRow
    from dfl_unlearn.reporting.results.ledgers import RunLedgers


def ledger(
    run_name: RunName,
    owner: Annotated[
        str | None,
        typer.Option(help="Show only this data owner, e.g. peer:3 or peer:bob."),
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
    pairwise: Annotated[
        bool,
        typer.Option(
            "--pairwise",
            help="Only list the epsilon of one sample of the owner towards every peer.",
        ),
    ] = False,
) -> None:
    """Show each peer's privacy, and the budget spent per data owner and observer.

    Example with two colluding observers: [bold]dfl-unlearn ledger demo --observer
    '{peer:0,peer:3}'[/bold].
    """
    from dfl_unlearn.accounting.ledger.account_names import named_row
    from dfl_unlearn.accounting.ledger.composition import format_rows
    from dfl_unlearn.reporting.results.ledgers import RunLedgers
    from dfl_unlearn.tracing.pairwise_privacy_conditions import NO_NOISE

    books = RunLedgers.of(find_run_folder(run_name))
    if verify:
        heads = books.verify()
        if common.as_json:
            print_json(heads)
        for title, head in heads.items() if not common.as_json else ():
            print_even_if_quiet(
                f"{books.describe(title)}: {head['entries']} entries, chain intact"
            )
        return
    if second_opinion:
        both = _compare_accountants(books, delta)
        if common.as_json:
            print_json(asdict(both))
        else:
            print_even_if_quiet(str(both))
        return
    if pairwise:
        _print_pairwise(books, owner, observer, delta, every_peer=True)
        return
    found = books.rows(owner=owner, observer=observer, delta=delta)
    if common.as_json:
        print_json(
            {
                title: [_as_json(row, books.roster) for row in rows]
                for title, rows in found.items()
            }
        )
        return
    for title, rows in found.items():
        if not rows:
            print_even_if_quiet(f"{books.describe(title)}: no noisy release")
            continue
        print_even_if_quiet(f"{books.describe(title)}:")
        named = [named_row(row, books.roster) for row in rows]
        for line in format_rows(named, rows[0].delta).split("\n"):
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
    if observer is None:  # the table concerns all observers
        print_info("")
        _print_by_peer(books, owner)
    if not books.private:
        print_info(f"{NO_NOISE[0].upper()}{NO_NOISE[1:]}.")
    elif observer != "public":
        print_info("")
        try:
            _print_pairwise(books, owner, observer, delta, every_peer=False)
        except DflUnlearnError as error:  # e.g. the data are not in the folder
            print_info(f"No ε between peers (see pairwise_epsilon in Python): {error}")


def _as_json(row: "LedgerRow", roster: "Roster | None") -> dict[str, object]:
    """Return an account with ids that ``--owner`` takes, and with the peers' names."""
    from dfl_unlearn.accounting.ledger.account_names import named_row

    epsilons: dict[str, object] = {"nominal_epsilon": None}
    if row.is_nominal:
        epsilons = {"epsilon": None, "nominal_epsilon": row.epsilon}
    if roster is None:
        return asdict(row) | epsilons
    named = named_row(row, roster)
    ids = asdict(named if roster.has_integer_names else row) | epsilons
    return ids | {"owner_name": named.owner, "observer_name": named.observer}


def _print_by_peer(books: "RunLedgers", owner: str | None) -> None:
    """Print the privacy of every peer, or of one owner."""
    from dfl_unlearn.accounting.ledger.account_names import by_position
    from dfl_unlearn.accounting.ledger.entries import EVERYONE

    table = books.by_peer()
    if owner is not None and owner != EVERYONE:
        account = by_position(owner, books.roster)
        own = [row for k, row in enumerate(table.rows) if account == f"peer:{k}"]
        table = replace(table, rows=tuple(own))
    print_even_if_quiet("privacy by peer, for the run's present models:")
    for line in str(table).split("\n"):
        print_even_if_quiet(line)


def _print_pairwise(
    books: "RunLedgers",
    owner: str | None,
    observer: str | None,
    delta: float | None,
    *,
    every_peer: bool,
) -> None:
    """Print one sample's epsilon towards each observer, or the largest by distance."""
    from dfl_unlearn._core.roster import Position
    from dfl_unlearn._core.stats import round_up
    from dfl_unlearn.accounting.ledger.account_names import by_name, by_position
    from dfl_unlearn.accounting.ledger.entries import (
        colluding_observer_id,
        observer_peers,
    )
    from dfl_unlearn.reporting.results.ledgers import COMMITTED
    from dfl_unlearn.tracing.pairwise_privacy import DELTA, worst_by_hops

    if observer == "public":
        raise InvalidArgumentError(
            "--observer: must be peers with --pairwise, got 'public'; leave out "
            "--pairwise for an observer of all messages"
        )
    if delta is None:
        spent = books.rows()[COMMITTED]
        delta = spent[0].delta if spent else DELTA
    loss = books.pairwise(owner=owner, delta=delta)
    roster, colluding = loss.run.topology.roster, None
    if observer is not None:
        colluding = {
            *map(Position, observer_peers(by_position(observer, books.roster)))
        }
    rows = loss.rows(colluding)
    if common.as_json:
        about = {"owner": roster.key(loss.request.requester), "delta": delta}
        print_json([about | row.named(roster) for row in rows])
        return
    print_even_if_quiet(
        f"one sample of peer:{roster.label(loss.request.requester)}, against peers "
        "that kept all training messages they received:"
    )
    if loss.proven.name == "none":
        print_even_if_quiet(f"  {loss.summary()}")
        return
    cells = [("observer", "hops", f"ε (δ={delta:g})", "bound")]
    for row in rows if every_peer else worst_by_hops(rows):
        peers = row.observer if isinstance(row.observer, tuple) else [row.observer]
        epsilon = f"{round_up(row.epsilon, 4):g}"
        who = by_name(colluding_observer_id(peers), books.roster)
        cells.append((who, str(row.hops), epsilon, row.bound))
    for line in aligned(cells):
        print_even_if_quiet(f"  {line}")
    if len(cells) <= len(rows):
        print_info("The largest ε at each distance; --pairwise lists every peer.")


def _compare_accountants(books: "RunLedgers", delta: float | None) -> "SecondOpinion":
    """Return both accountants' epsilon for private training, at the ledger's delta."""
    from dfl_unlearn.accounting.bounds.prv_crosscheck import second_opinion
    from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
    from dfl_unlearn.reporting.results.ledgers import COMMITTED

    rows = books.rows(delta=delta)[COMMITTED]
    book = PrivacyLedger.load(books.folder.path(books.places[COMMITTED]))
    return second_opinion(book, rows[0].delta) if rows else second_opinion(book)
