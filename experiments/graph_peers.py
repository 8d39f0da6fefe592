"""Local unlearning in a graph neural network that eight peers train by gossip.

    python experiments/graph_peers.py                     # Cora
    python experiments/graph_peers.py --preset quick      # karate club, seconds

The nodes of a graph are partitioned among the peers by community, edges between peers
are dropped, and the peers train one graph neural network by gossip. One peer then
unlearns a fifth of its nodes with each method, and averaging continues. The mixing
matrix predicts the fraction of the change at peer j after r rounds, [W^r]_ju. All peers
therefore converge to 1/N of the required change: local unlearning leaves (N - 1)/N of
the influence.

Every peer's model on the first topology is then verified through its explanations,
directly after unlearning and after the change has spread. A run retrained without the
nodes serves as a control.

Writes ``runs/graph_peers/table.csv`` (measured and predicted remaining fraction, and
forget loss, by topology, method, hop and round), ``left.png`` and ``verdicts.csv``.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from settings import choose, folder_of

from dfl_unlearn import ForgetRequest, SimulationConfig, simulate, unlearn
from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.graph.datasets import load_graph
from dfl_unlearn.graph.forget_at_peer import forget_at_peer
from dfl_unlearn.graph.networks.models import Gcn
from dfl_unlearn.graph.partition import GraphParts, partition_graph, peers_of
from dfl_unlearn.graph.verify import Verifier
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.simulator import peer_scores
from dfl_unlearn.unlearning.protocols.at_peer.protocol import AtPeer
from dfl_unlearn.unlearning.requests.correction_dilution import dilution_weights


@dataclass(frozen=True, kw_only=True)
class Settings:
    """Graph, peers and forget request."""

    graph: str = "cora"
    peers: int = 8
    topologies: tuple[str, ...] = ("ring", "complete")
    methods: tuple[str, ...] = ("fine-tune", "gradient-ascent", "influence-unlearning")
    hidden: int = 32
    rounds: int = 200
    learning_rate: float = 0.5
    peer: int = 2
    fraction: float = 0.2
    gossip: int = 20
    judged: tuple[str, ...] = ("gif", "fine-tune")
    references: int = 5


FULL = Settings()
QUICK = Settings(
    graph="karate",
    peers=3,
    topologies=("path",),
    methods=("fine-tune",),
    hidden=8,
    rounds=20,
    peer=0,
    gossip=4,
    judged=("gif",),
    references=3,
)


def main(arguments: list[str] | None = None) -> None:
    """Run the script."""
    settings = choose(QUICK, FULL, __doc__, arguments)
    parts = partition_graph(load_graph(settings.graph), settings.peers)
    print(f"{100 * parts.cut_ratio:.0f} % of the edges are cut by the partition")
    network = Gcn(hidden=settings.hidden, dropout=0)
    data, model = peers_of(parts, network)
    config = SimulationConfig(
        rounds=settings.rounds,
        evaluate_every=0,
        local=LocalSteps(
            batch_size=None, learning_rate=settings.learning_rate, momentum=0.9
        ),
    )
    rows, runs = [], []
    for topology in settings.topologies:
        run = simulate(topology, data, model, config)
        runs.append(run)
        scores = peer_scores(model, run.state.params, data)
        print(f"{topology}: test accuracy {scores.min():.3f} to {scores.max():.3f}")
        for method in settings.methods:
            rows += followed(settings, run, topology, method)
    table = pd.DataFrame(rows)
    folder = folder_of(__file__)
    table.to_csv(folder / "table.csv", index=False)
    off = (table["left"] - table["foretold"]).abs().groupby(table["method"]).max()
    for method, largest in off.items():
        print(
            f"{method}: largest deviation from the mixing matrix's prediction "
            f"{largest:.1e}"
        )
    draw(table, settings.peers, folder / "left.png")
    verdicts = pd.DataFrame(judged(settings, runs[0], parts))
    verdicts.to_csv(folder / "verdicts.csv", index=False)
    counts = pd.crosstab(
        [verdicts["method"], verdicts["rounds"]], verdicts["verdict"]
    ).reset_index()
    print(counts.to_string(index=False))
    print(f"tables and figure: {folder}")


def judged(
    settings: Settings, run: TrainedRun, parts: GraphParts
) -> Iterator[dict[str, Any]]:
    """Yield the verifier's verdict for every peer's model, by method and round."""
    nodes = np.flatnonzero(parts.graph.train & (parts.owner == settings.peer))
    count = max(1, round(settings.fraction * len(nodes)))
    gone = RngTree(0).numpy("forget").choice(nodes, count, replace=False)
    request = ForgetRequest.graph(settings.peer, nodes=gone)
    done = {m: forget_at_peer(run, parts, request, m) for m in settings.judged}
    first = done[settings.judged[0]]
    *references, control = first.retrained(settings.references + 1)
    done["control: retrained"] = replace(first, params=control.state.params)
    verifier = Verifier(references=settings.references)
    for method, each in done.items():
        for asked in each.verify(verifier, (0, settings.gossip), references):
            measures = asked.report.measures
            yield {
                "method": method,
                "rounds": asked.rounds,
                "peer": asked.peer,
                "hop": asked.hop,
                "verdict": asked.report.label,
                "attack": getattr(asked.report.attack_after, "auc", None),
            } | {f"progress_{name}": measures[name].progress for name in measures}


def followed(
    settings: Settings, run: TrainedRun, topology: str, method: str
) -> list[dict[str, Any]]:
    """Return the remaining fraction of one method's change, by hop and round."""
    request = ForgetRequest.samples(settings.peer, fraction=settings.fraction)
    outcome = unlearn(
        run, request, AtPeer(method=method, gossip_rounds=settings.gossip)
    )
    change, losses = outcome.trace["peers_change"], outcome.trace["peers_forget_loss"]
    left = change / change[0, settings.peer]
    foretold = dilution_weights(run.topology, settings.peer, settings.gossip)
    hops = run.topology.hops(settings.peer)
    return [
        {
            "topology": topology,
            "method": method,
            "hop": int(hop),
            "round": t,
            "left": float(left[t, hops == hop].mean()),
            "foretold": float(foretold[t, hops == hop].mean()),
            "forget_loss": float(losses[t, hops == hop].mean()),
        }
        for hop in np.unique(hops)
        for t in range(settings.gossip + 1)
    ]


def draw(table: pd.DataFrame, peers: int, path: Path) -> None:
    """Plot the remaining fraction by hop: lines are predicted, dots measured."""
    from matplotlib.ticker import MaxNLocator

    from dfl_unlearn.reporting.plots._style import CURVES, INK, percent_axis
    from dfl_unlearn.reporting.plots.paper.figure import filled, render

    topologies = table["topology"].unique()

    def fill(figure: Any) -> None:
        figure.set_size_inches(7.6, 3.2)
        panels = figure.subplots(1, len(topologies), sharey=True, squeeze=False)[0]
        for axes, topology in zip(panels, topologies, strict=True):
            part = table[table["topology"] == topology]
            for hop, lines in part.groupby("hop"):
                colour = CURVES[int(hop) % len(CURVES)]
                first = lines[lines["method"] == lines["method"].iloc[0]]
                axes.plot(first["round"], first["foretold"], color=colour, lw=1.2)
                axes.plot(
                    lines["round"],
                    lines["left"],
                    "o",
                    ms=3,
                    color=colour,
                    label=name_of(int(hop)),
                )
            axes.axhline(1 / peers, color=INK, lw=0.6, ls=":")
            axes.set_title(topology)
            axes.set_xlabel("rounds of averaging after unlearning")
            axes.xaxis.set_major_locator(MaxNLocator(5, integer=True))
            axes.set_ylim(-0.02, 1.02)
            percent_axis(axes)
        panels[0].set_ylabel("remaining fraction of the correction")
        panels[0].legend()

    path.write_bytes(render(filled(fill)))


def name_of(hop: int) -> str:
    """Return the legend label of a hop distance."""
    if hop == 0:
        return "requester"
    return f"{hop} hop{'s' if hop > 1 else ''} away"


if __name__ == "__main__":
    main()
