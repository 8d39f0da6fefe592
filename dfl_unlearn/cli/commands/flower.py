"""``dfl-unlearn flower``: train an unmodified Flower app peer to peer."""

import re
import sys
from contextlib import redirect_stdout
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from dfl_unlearn._core.peer_names import format_peers
from dfl_unlearn._core.terminal_text import aligned
from dfl_unlearn.cli.commands.report import write_flower_app_report
from dfl_unlearn.cli.options import Large, Seed
from dfl_unlearn.cli.output import (
    common,
    print_even_if_quiet,
    print_info,
    print_json,
    print_paragraph,
    print_results_path,
)

if TYPE_CHECKING:
    from dfl_unlearn.reporting.results.flower_app import AppView

_BAR = 30  # characters in the longest bar
_MOST_HOPS = 12


def flower(
    app: Annotated[
        Path, typer.Argument(metavar="APP", help="The app's folder, as for 'flwr run'.")
    ],
    settings: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[key=value]...", help="Overrides of the app's run configuration."
        ),
    ] = None,
    topology: Annotated[
        str, typer.Option(help="A name or a file; see: dfl-unlearn list topologies")
    ] = "ring",
    peers: Annotated[
        int | None,
        typer.Option(
            help="Number of peers; by default the app's num-supernodes, else 8."
        ),
    ] = None,
    forget_peer: Annotated[
        str | None,
        typer.Option(
            metavar="PEER", help="Retrain without this peer's data and compare."
        ),
    ] = None,
    seed: Seed = None,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR", help="New output folder, instead of one under --runs."
        ),
    ] = None,
    allow_large: Large = False,
) -> None:
    """Train a Flower app without its server and trace the influence of a peer.

    This runs the app's code, as 'flwr run' does. Example:
    [bold]dfl-unlearn flower my-app num-server-rounds=20 --forget-peer 3[/bold].
    """
    from dfl_unlearn._core.files.config_file import parse_override
    from dfl_unlearn.flower import run_app
    from dfl_unlearn.flower.app_loading import load_app
    from dfl_unlearn.reporting.results.flower_app import AppView, check_output_folder
    from dfl_unlearn.simulation.folder.run_folder import RunFolder, runs_root
    from dfl_unlearn.simulation.training.memory_estimate import skip_memory_checks

    config = {".".join(k): value for k, value in map(parse_override, settings or ())}
    check_output_folder(out or runs_root(common.runs), shared=out is None)
    # Keep the app's own output out of the results on stdout.
    with redirect_stdout(sys.stderr), skip_memory_checks(allow_large):
        schedule, source = load_app(app, config, {}).schedule(topology, peers), None
        if forget_peer is not None:
            first = schedule.at(0)
            source = first.member(first.roster.parse(forget_peer))
        network = run_app(
            app,
            schedule,
            seed=seed,
            keep_rounds=source is not None,
            progress=not common.quiet,
            run_config=config,
        )
        view = AppView.of(network, forget_peer=source)
    name = "-".join(re.findall(r"[A-Za-z0-9]+", view.name))[:60] or "flower-app"
    folder = view.save(out or RunFolder.create(common.runs, name).root)
    page = write_flower_app_report(folder, ("png",), None)
    if common.as_json:
        print_json(
            {"folder": str(folder), "report": str(page), **_app_results_json(view)}
        )
        return
    _print_app_results(view)
    print_info("")
    print_results_path(folder, page=True)


def _print_app_results(view: "AppView") -> None:
    from dfl_unlearn.reporting.figure_data.curve_helpers import (
        evenly_spaced_indices,
        format_hops,
    )

    print_even_if_quiet(f"{view.name}: {view.headline}")
    caption, rows = view.final_table()
    if rows[1:]:
        print_even_if_quiet(f"\n{caption}\n{_format_columns(rows)}")
    if view.measured:
        hops, rows = view.by_hop(), []
        most = max(hop.norm for hop in hops) or 1.0
        for hop in (hops[k] for k in evenly_spaced_indices(len(hops), _MOST_HOPS)):
            count = len(hop.peers)
            named = format_peers(view.topology.labels, hop.peers)
            who = named if count <= 4 else f"{count} peers"
            bar = "#" * round(_BAR * hop.norm / most)
            rows.append([format_hops(hop.hops), who, f"{hop.norm:.3g}", bar])
        print_even_if_quiet(
            "\nChange in the models caused by the data of "
            f"{view.called(view.source_peer)} (measured, no "
            f"certificate)\n{_format_columns(rows)}"
        )
    print_paragraph(view.notes)
    if not view.measured:
        print_paragraph(
            ["Next: add --forget-peer 0 to measure the influence of peer 0's data."]
        )


def _format_columns(rows: list[list[str]]) -> str:
    return "\n".join(f"  {line}" for line in aligned(rows))


def _app_results_json(view: "AppView") -> dict[str, Any]:
    """Return the last round's metrics and influence, per peer, as JSON values."""
    metrics: dict[str, Any] = {}
    for (world, phase, name), values in view.metrics.items():
        metrics.setdefault(world, {}).setdefault(phase, {})[name] = values[-1].tolist()
    return {
        "app": view.name,
        "topology": view.topology.name,
        "peers": view.topology.n,
        "rounds": len(view.trace.rounds),
        "metrics": metrics,
        "influence": {
            "peer": view.source_peer,
            "mode": view.trace.mode,
            "norms": view.trace.norms[-1].tolist(),
            "by_hop": [asdict(hop) for hop in view.by_hop()],
        },
        "notes": list(view.notes),
    }
