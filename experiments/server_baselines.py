"""Federated unlearning baselines with a server, on a ring and on a 4-regular graph.

    python experiments/server_baselines.py
    python experiments/server_baselines.py --preset quick    # seconds

Eight peers train an MLP on digits. One of them adds a backdoor trigger to most of its
samples and is unlearned entirely. Every protocol runs with its defaults. Training does
not converge, so a protocol that optimizes further can be more accurate than retraining.

Writes ``server_baselines.csv`` (means and standard deviations over seeds) and its
figure to ``runs/server_baselines``. Metrics are means over peers. ``cost`` is the
number of per-sample gradients relative to retraining, and ``stored`` the bytes of
history required.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd
from settings import check_names, choose, folder_of

from dfl_unlearn import (
    ExecutionConfig,
    ForgetRequest,
    LocalSteps,
    PeerData,
    SimulationConfig,
    compare,
    load_topology,
    simulate,
)
from dfl_unlearn.data.backdoor_trigger import Trigger
from dfl_unlearn.data.poisoning import backdoored
from dfl_unlearn.unlearning.contracts import unlearners

NETWORKS = ("server", "ring", "4-regular")
PEERS, OWNER = 8, 3
PANELS = {
    "accuracy": "test accuracy",
    "backdoor": "attack success rate",
    "cost": "gradients / retraining",
    "messages": "messages",
}


@dataclass(frozen=True, kw_only=True)
class Settings:
    """Topologies and protocols to compare.

    Attributes:
        networks: Names from ``NETWORKS``.
        protocols: Registered names; ``retrain`` always comes first.
        seeds: Seeds of the partition, topology, backdoor and training.
        rounds: Rounds of training, each of 8 local steps.
    """

    networks: tuple[str, ...] = NETWORKS
    protocols: tuple[str, ...] = (
        "fine-tune",
        "fed-eraser",
        "fed-recovery",
        "projected-ascent",
        "newton-fisher",
        "rr-du",
    )
    seeds: tuple[int, ...] = (0, 1, 2)
    rounds: int = 60

    def __post_init__(self) -> None:
        """Reject unknown names."""
        check_names(NETWORKS, networks=self.networks)
        check_names(unlearners.names(), protocols=self.protocols)


FULL = Settings()
QUICK = Settings(
    networks=("server",), protocols=("fed-recovery",), seeds=(0,), rounds=8
)


def main(arguments: list[str] | None = None) -> None:
    """Run the script."""
    settings, folder = choose(QUICK, FULL, __doc__, arguments), folder_of(__file__)
    found = pd.DataFrame(
        line
        for network in settings.networks
        for seed in settings.seeds
        for line in lines(settings, network, seed)
    )
    groups = found.groupby(["network", "protocol", "claim"], sort=False)
    table = groups.mean().join(groups[list(PANELS)].std().add_suffix("-std"))
    table = table.assign(seeds=groups.size()).round(4).reset_index()
    table.to_csv(folder / "server_baselines.csv", index=False)
    draw(table, folder / "server_baselines.png")
    print(
        table[["network", "protocol", *PANELS, "claim"]].to_string(
            index=False, na_rep=""
        )
    )
    print(f"table and figure: {folder}")


def lines(settings: Settings, network: str, seed: int) -> Iterator[dict[str, object]]:
    """Train once, and yield the metrics initially and after each protocol."""
    data, _ = backdoored(
        PeerData.load("digits", peers=PEERS, seed=seed),
        trigger=Trigger(size=2, corner="top-left"),
        target=0,
        fraction=0.8,
        peer=OWNER,
        seed=seed,
    )
    if network == "4-regular":
        topology = load_topology("random-regular", n=PEERS, degree=4, seed=seed)
    else:
        topology = load_topology(network, n=PEERS)
    local = LocalSteps(steps=8, learning_rate=0.1)
    config = SimulationConfig.plain(
        rounds=settings.rounds, seed=seed, local=local, evaluate_every=0
    )
    names = list(dict.fromkeys(["retrain", *settings.protocols]))
    run = simulate(topology, data, "mlp", config)
    result = compare(
        run, ForgetRequest.whole_peer(OWNER), names, execution=ExecutionConfig()
    )
    stored = {name: result[name].cost.record_bytes for name in names}
    frame = result.to_frame()
    for name in ("before", *names):
        row = frame.loc[name]
        yield {
            "network": network,
            "protocol": name,
            "claim": row["claim"],
            "accuracy": row["test-accuracy"],
            "backdoor": row["attack-success"],
            "cost": row["cost-gradient-evaluations"]
            / frame.loc["retrain", "cost-gradient-evaluations"],
            "messages": row["cost-messages"],
            "bytes": row["cost-payload-bytes"],
            "stored": stored.get(name),
        }


def draw(table: pd.DataFrame, path: Path) -> None:
    """Plot one panel per metric, one row per protocol and one marker per topology."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    from dfl_unlearn.reporting.plots._style import SHAPES, STYLE, WIDTH
    from dfl_unlearn.reporting.scales.colours import CURVES

    names = list(dict.fromkeys(table.protocol))
    with rc_context(STYLE):
        figure = Figure((WIDTH, 3.8), layout="constrained", dpi=150)
        panels = figure.subplots(1, len(PANELS), sharey=True)
        for axes, (column, title) in zip(panels, PANELS.items(), strict=True):
            for k, (network, part) in enumerate(table.groupby("network", sort=False)):
                axes.errorbar(
                    part[column],
                    part.protocol.map(names.index) + 0.24 * (k - 1),
                    xerr=part[f"{column}-std"].fillna(0),
                    fmt=SHAPES[k],
                    color=CURVES[k],
                    markersize=4,
                    elinewidth=1,
                    label=network,
                )
            for between in np.arange(0.5, len(names) - 1):
                axes.axhline(between, color="0.88", linewidth=0.6)
            axes.grid(visible=False, axis="y")
            axes.set(xlabel=title, xscale="log" if column == "messages" else "linear")
        panels[0].set_yticks(range(len(names)), names)
        panels[0].set_ylim(len(names) - 0.5, -0.5)
        figure.legend(
            *panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=3
        )
        figure.suptitle(
            "Unlearning a peer with a backdoor: mean and standard deviation of "
            f"{table.seeds.max()} seeds"
        )
        figure.savefig(path)


if __name__ == "__main__":
    main()
