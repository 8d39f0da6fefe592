"""Forget and explain, by the definitions of its code: what looks as if it forgot?

    DFL_UNLEARN_DATA=... python experiments/reproduce/ahsan2026.py   # Cora, a minute
    python experiments/reproduce/ahsan2026.py --preset quick         # karate, seconds

Ahsan, Yu, Kim and Kim (2026) rank Retrain and GNNDelete above GraphEditor above IDEA.
Here is what their published code does under these names [code: ImranAhsan23/F-E], on
full batches:

``Retrain``      deletes the nodes and trains a new network;
``GNNDelete``    deletes the nodes and trains the old one on, without any operator;
``GraphEditor``  drops 60 % of their edges, adds noise to their features, trains on;
``IDEA``         trains a new network on everything, the nodes included.

The ranking follows: a deleted node has no attribution on a graph without it. The last
two columns ask the same networks about the graph as it was, and say what the verifier
of this package finds (``graph.verify``). None of the percentages is evidence of
forgetting.

Writes ``runs/ahsan2026/table.csv``.
"""

import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy.sparse import csr_array

sys.path.insert(0, str(Path(__file__).parents[1]))
from settings import choose, folder_of

from dfl_unlearn import ForgetRequest
from dfl_unlearn.graph.data import GraphData, apply_request
from dfl_unlearn.graph.datasets import load_graph
from dfl_unlearn.graph.evidence.explain import heat_of
from dfl_unlearn.graph.forget import forget
from dfl_unlearn.graph.networks.models import Gcn
from dfl_unlearn.graph.training import TrainedGraph, fit, train
from dfl_unlearn.graph.verify import Verifier
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer
from dfl_unlearn.unlearning.single_model.training import TrainingRecipe


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The graph and the code's own settings."""

    graph: str = "cora"
    hidden: int = 64
    epochs: int = 100
    further: int = 50
    fraction: float = 0.05
    references: int = 5
    seed: int = 0


EXPLAINED = """\
The ranking by 'after' is that of the paper. It says which graph a network was asked
about: where the nodes are deleted, nothing can be attributed to them. Asked about the
graph as it was, the first two attribute as much to them as ever, and what was trained
without the nodes is told from the rest by retrained networks alone."""

FULL = Settings()
QUICK = Settings(graph="karate", hidden=8, epochs=20, further=5, references=3)


def main(arguments: list[str] | None = None) -> None:
    """Run the script."""
    settings = choose(QUICK, FULL, __doc__, arguments)
    table = pd.DataFrame(rows(settings))
    folder = folder_of(__file__)
    table.to_csv(folder / "table.csv", index=False)
    print("definitions of the paper's code; not evidence of forgetting")
    print(table.to_string(index=False, float_format=lambda x: f"{x:.2f}"))
    print(EXPLAINED)
    print(f"table: {folder}")


def recipe_of(epochs: int) -> TrainingRecipe:
    """Return full-batch Adam at the code's rate."""
    return TrainingRecipe(
        epochs=epochs,
        batch_size=None,
        optimizer=LocalOptimizer(kind="adam", learning_rate=0.005),
        lr_schedule="constant",
    )


def rows(settings: Settings) -> list[dict[str, Any]]:
    """Return one row per name of the paper."""
    graph, rng = load_graph(settings.graph, seed=settings.seed), RngTree(settings.seed)
    order = rng.numpy("forget").permutation(graph.n)  # of all nodes, not only trained
    nodes = np.sort(order[: max(1, round(settings.fraction * graph.n))])
    request = ForgetRequest.graph(nodes=nodes)
    left, _ = apply_request(graph, request)
    network, further = Gcn(hidden=settings.hidden), recipe_of(settings.further)
    before = train(graph, network, recipe=recipe_of(settings.epochs), seed=rng)
    blurred = edited(graph, nodes, rng)
    again = rng.child("again")
    after = {
        "Retrain": train(left, network, recipe=before.recipe, seed=again),
        "GNNDelete": on(before, left, further, rng),
        "GraphEditor": on(before, blurred, further, rng),
        "IDEA": train(graph, network, recipe=further, seed=again),
    }
    original = forget(before, request, "original")
    verifier = Verifier(references=settings.references, seed=settings.seed)
    references = verifier.retrained(original)
    found = []
    for name, changed in after.items():
        judged = replace(original, after=replace(changed, model=changed.model.on(left)))
        found.append(
            {
                "method": name,
                "before %": attributed(before, graph, nodes),
                "after %": attributed(changed, changed.graph, nodes),
                "after %, same graph": attributed(changed, graph, nodes),
                "verdict here": verifier.verify(judged, references).label,
            }
        )
    return found


def on(
    before: TrainedGraph, graph: GraphData, recipe: TrainingRecipe, rng: RngTree
) -> TrainedGraph:
    """Return the network trained on, on another graph."""
    model = before.model.on(graph)
    params = fit(model, before.params, recipe, rng.child("further"))
    return replace(before, model=model, params=params)


def edited(graph: GraphData, nodes: NDArray[np.int64], rng: RngTree) -> GraphData:
    """Return what the code calls an edited graph: fewer edges, blurred features."""
    generator = rng.numpy("method")
    own = np.isin(graph.edges, nodes).any(axis=1)
    kept = ~own | (generator.random(len(graph.edges)) >= 0.6)
    x = graph.x.toarray()
    x[nodes] += 0.01 * generator.standard_normal((len(nodes), x.shape[1]))
    return replace(graph, edges=graph.edges[kept], x=csr_array(x.astype(np.float32)))


def attributed(
    trained: TrainedGraph, graph: GraphData, nodes: NDArray[np.int64]
) -> float:
    """Return the percentage of the loss's attribution that lies on some nodes."""
    heat = heat_of(trained.model, trained.params, graph, graph.train).nodes
    return float(100 * heat[nodes].sum() / heat.sum())


if __name__ == "__main__":
    main()
