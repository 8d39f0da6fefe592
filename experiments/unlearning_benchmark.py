"""All protocols and baselines, at their defaults, on two datasets and three networks.

    python experiments/unlearning_benchmark.py
    python experiments/unlearning_benchmark.py --preset quick    # seconds

Ten peers train on images of 14 x 14 pixels. One model is a softmax regression, which is
convex, so that the Newton corrections are certified. The other is an MLP, for which the
federated baselines were designed. Peer 3 adds a trigger to most of its samples. The
requests are that peer, a class, and exactly the poisoned samples. The seeds vary
initialization, batches, noise and the Erdos-Renyi graph; no default was tuned on them.

``fashion-mnist`` is the first images of that dataset, split by a Dirichlet
distribution. In ``mnist-writers`` each peer is one writer. It needs MNIST and
``mnist-writers/train.csv`` in the data folder, with the column ``writer`` for each
training image, as QMNIST gives it (Yadav and Bottou, 2019).

Writes to ``runs/unlearning_benchmark``: the table as ``.csv``, ``.md`` and ``.tex``, a
summary, the recovery curves, and ``.json`` with commit, settings and hardware. Run it
again to resume. Its ``sweep-*`` folder takes 8 GB, nearly all of it the Hessians of
``one-shot-newton``, and can be deleted afterwards.
"""

import json
import os
import platform
import subprocess
import time
from dataclasses import asdict, dataclass, replace
from hashlib import sha256
from pathlib import Path

import numpy as np
import pandas as pd
import torch
from settings import check_names, choose, folder_of

from dfl_unlearn import (
    ForgetRequest,
    PeerData,
    Trigger,
    backdoored,
    benchmark,
)
from dfl_unlearn._core.files.atomic_write import write_file
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.datasets import Dataset, datasets
from dfl_unlearn.data.formats.search_path_and_subsets import search_folders
from dfl_unlearn.engine.rounds.evaluation_and_run_digest import versions
from dfl_unlearn.errors import MissingDataError
from dfl_unlearn.reporting.results.figure_data.curve_helpers import CLAIM_WORDS
from dfl_unlearn.reporting.results.sweep_labels_and_certificates import CLAIMS
from dfl_unlearn.unlearning.contracts import baselines, protocols, unlearners

NAME = Path(__file__).stem
OWNER = 3
REQUESTS = {
    "peer": ForgetRequest.whole_peer(OWNER),
    "class": ForgetRequest.class_(5),
    "backdoor": ForgetRequest.poisoned(),
}
POISONED = "the poisoned samples"
PLOTTED = ["fine-tune", "negation", "fed-osd", "fed-quit", "negated-update"]
PLOTTED += ["newton-fisher", "one-shot-newton", "retrain"]


@dataclass(frozen=True, kw_only=True)
class Settings:
    """What is compared.

    Attributes:
        data: ``fashion-mnist``, ``mnist-writers`` or ``digits``.
        topologies: Registered names.
        requests: Names from ``REQUESTS``.
        protocols: Registered names.
        models: Registered names.
        seeds: Seeds of the replicates.
        peers: Number of peers.
        rows: Training images of Fashion-MNIST.
        test_rows: Test images.
        rounds: Rounds of training.
        jobs: Cases run in parallel.
    """

    data: tuple[str, ...] = ("fashion-mnist", "mnist-writers")
    topologies: tuple[str, ...] = ("server", "ring", "erdos-renyi")
    requests: tuple[str, ...] = tuple(REQUESTS)
    protocols: tuple[str, ...] = (*protocols.names(), *baselines.names())
    models: tuple[str, ...] = ("logistic", "mlp")
    seeds: tuple[int, ...] = (100, 101, 102)
    peers: int = 10
    rows: int = 2000
    test_rows: int = 1000
    rounds: int = 200
    jobs: int = 2

    def __post_init__(self) -> None:
        """Reject unknown names."""
        check_names(("fashion-mnist", "mnist-writers", "digits"), data=self.data)
        check_names(REQUESTS, requests=self.requests)
        check_names(unlearners.names(), protocols=self.protocols)


FULL = Settings()
QUICK = Settings(
    data=("digits",),
    topologies=("ring",),
    requests=("backdoor",),
    protocols=("fine-tune", "retrain"),
    models=("logistic",),
    seeds=(0,),
    peers=4,
    rounds=5,
    jobs=1,
)


def main(arguments: list[str] | None = None) -> None:
    """Run the script."""
    settings, folder = choose(QUICK, FULL, __doc__, arguments), folder_of(__file__)
    data = [load(name, settings) for name in settings.data]
    digest = sha256(repr(replace(settings, jobs=1)).encode()).hexdigest()[:8]
    record_provenance(folder / f"{NAME}.json", settings, digest)
    began = time.monotonic()
    result = benchmark(
        topology=settings.topologies,
        data=data,
        model=settings.models,
        request=[REQUESTS[name] for name in settings.requests],
        protocols=settings.protocols,
        seeds=settings.seeds,
        rounds=settings.rounds,
        folder=folder / f"sweep-{digest}",
        jobs=settings.jobs,
    )
    result.to_csv(folder / f"{NAME}.csv")
    result.to_markdown(folder / f"{NAME}.md")
    result.to_latex(folder / f"{NAME}.tex", document=True)
    frame = result.to_frame()
    parts = frame.groupby("model", sort=False) if "model" in frame else [("", frame)]
    summaries = "\n".join(f"{model}\n\n{summary(rows)}" for model, rows in parts)
    write_file(folder / f"{NAME}_summary.md", summaries.encode())
    print(result, summaries, sep="\n\n")
    if "backdoor" in settings.requests:
        where = {"request": POISONED}
        result.plot(folder / f"{NAME}_recovery_all.png", "recovery", where=where)
    if replace(settings, jobs=FULL.jobs) == FULL:  # the excerpt for the documentation
        where = {"request": POISONED, "topology": "ring", "data": "fashion-mnist"}
        path = folder / f"{NAME}_recovery.png"
        result.plot(path, "recovery", where=where, protocols=PLOTTED)
    spent = sum(case.seconds or 0.0 for case in result.view.cases)
    print(f"{time.monotonic() - began:.0f} s now, {spent:.0f} s in all cases: {folder}")


def load(name: str, settings: Settings) -> PeerData:
    """Return a dataset, split among the peers, with the backdoor planted."""
    peers, size = settings.peers, 3
    if name == "digits":
        data, size = PeerData.load(name, peers), 2
    elif name == "fashion-mnist":
        source = shrunk(name, np.arange(settings.rows), settings.test_rows)
        data = PeerData.load(source, peers, "dirichlet", alpha=1.0)
    else:
        files = [root / name / "train.csv" for root in search_folders(None)]
        if (file := next(filter(Path.is_file, files), None)) is None:
            raise MissingDataError(
                f"{name}: must have the file {files[0]}, got none; write the third "
                "column of QMNIST's training labels there, under the header writer"
            )
        writer = pd.read_csv(file)["writer"].to_numpy()
        known, counts = np.unique(writer, return_counts=True)
        prolific = known[counts >= 100]
        chosen = prolific[np.linspace(0, len(prolific) - 1, peers).astype(int)]
        rows = np.flatnonzero(np.isin(writer, chosen))
        lists = [np.flatnonzero(writer[rows] == one).tolist() for one in chosen]
        source = shrunk("mnist", rows, settings.test_rows)
        data = PeerData.load(source, peers, "lists", lists=lists)
    trigger = Trigger(size=size, corner="top-left")
    data, _ = backdoored(data, trigger=trigger, target=0, fraction=0.7, peer=OWNER)
    return replace(data, name=name)


def shrunk(name: str, rows: np.ndarray, test_rows: int) -> Dataset:
    """Return these training images and the first test images, at half the size."""
    whole = datasets.build(name)

    def pooled(part: TensorBatch, index: np.ndarray) -> tuple[torch.Tensor, ...]:
        images = part.inputs[index].reshape(-1, 1, 28, 28).float()
        small = torch.nn.functional.avg_pool2d(images, 2).round().to(torch.uint8)
        return small, part.labels[index]

    train, test = pooled(whole.train, rows), pooled(whole.test, np.arange(test_rows))
    return Dataset.of(train, test, name=name, num_classes=10)


def summary(frame: pd.DataFrame) -> str:
    """Return a Markdown row per method: means over datasets, topologies and seeds."""
    frame = frame.assign(gradients=frame["cost-gradient-evaluations"])
    retraining = frame[frame.method == "retrain"].set_index("setting")["gradients"]
    frame["cost"] = frame["gradients"] / frame["setting"].map(retraining)
    requests = list(dict.fromkeys(frame["request"]))
    head = ["method", *(f"gap: {request}" for request in requests)]
    head += ["attack success", "test accuracy", "gradients", "weakest guarantee"]
    lines = [head, ["---"] * len(head)]

    def percent(values: pd.Series) -> str:
        known = values.dropna()
        if known.empty:
            return ""
        part = f" ({len(known)}/{len(values)})" if len(known) < len(values) else ""
        return f"{100 * known.mean():.1f} %{part}"

    for method, rows in frame.groupby("method", sort=False):
        ran, backdoor = rows[rows.runs > 0], rows[rows.request == POISONED]
        claim = min(filter(None, ran.claim), key=CLAIMS.index, default="")
        lines.append(
            [
                f"`{method}`",
                *(percent(rows[rows.request == one]["gap"]) for one in requests),
                *(percent(backdoor[m]) for m in ("attack-success", "test-accuracy")),
                percent(ran["cost"]),
                CLAIM_WORDS.get(claim, "" if len(ran) else "no result"),
            ]
        )
    return "".join(f"| {' | '.join(line)} |\n" for line in lines) + (
        "\nAttack success and test accuracy are after forgetting the poisoned samples. "
        "Gradients are relative to `retrain`. (k/n): it ran in k of n settings.\n"
    )


def record_provenance(path: Path, settings: Settings, sweep: str) -> None:
    """Add this call's commit, settings and hardware to those of the same sweep."""
    try:
        commit = subprocess.run(
            ["git", "describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"],
            cwd=Path(__file__).parent,
            capture_output=True,
            text=True,
        ).stdout.strip()
    except OSError:
        commit = ""
    info = Path("/proc/cpuinfo")
    lines = info.read_text().splitlines() if info.is_file() else []
    names = [line.partition(": ")[2] for line in lines if line.startswith("model name")]
    call = {
        "sweep": sweep,
        "commit": commit or "unknown",
        "settings": asdict(settings),
        "hardware": {
            "processor": names[0] if names else platform.processor(),
            "cores": os.cpu_count(),
            "system": f"{platform.system()} {platform.machine()}",
        },
        "versions": versions(),
    }
    calls = json.loads(path.read_text()) if path.is_file() else []
    call = json.loads(json.dumps(call))
    earlier = [one for one in calls if one["sweep"] == sweep and one != call]
    write_file(path, f"{json.dumps([*earlier, call], indent=2)}\n".encode())


if __name__ == "__main__":
    main()
