"""Score and costs of default ``fast-retrain`` on 24 further settings, against retrain.

Most graphs have a large diameter, so that a sum over all peers takes long. Training has
its defaults, and the fourth peer withdraws. Costs are in percent of ``retrain``'s. It
writes a table like ``expected/long_graphs.csv``. Needs ``DFL_UNLEARN_DATA``.

    python benchmarks/long_graphs.py                   # all settings, one minute
    python benchmarks/long_graphs.py "digits MLP, ring 32" --seed 1
"""

import argparse
from functools import cache

import networkx as nx
import numpy as np
import pandas as pd
import torch
from exact_networks import COSTS, measure
from tables import write_table
from torch import nn
from torch.nn import functional as F
from users_models import cnn, data_file, mlp

import dfl_unlearn as dfl
from dfl_unlearn.models.modules.initialization import use_as_global_rng

SEED = 4801
TEST = 1_500  # samples


def divided(x, y, parts, test):
    return dfl.PeerData.from_tensors([(x[rows], y[rows]) for rows in parts], test)


@cache
def halved_images(name):
    """Return up to 12,000 training images at half their size, and a test set."""
    options = {"rows": 12_000, "test_rows": TEST}
    if name == "fashion-mnist":
        name, options = "arrays", {"file": data_file("fashion-mnist/fashion_12k.npz")}
    data = dfl.PeerData.load(name, 1, dataset_options=options)

    def halved(part, count):
        x = part.inputs[:count].float()
        x = x if name == "cifar10" else x.reshape(-1, 1, 28, 28)
        return F.avg_pool2d(x, 2).round().byte(), part.labels[:count]

    return *halved(data.store, 12_000), halved(data.test, TEST)


def skewed(name, count, peers, alpha, seed):
    """Give each peer Dirichlet(alpha) shares of the classes."""
    x, y, test = halved_images(name)
    draws = np.random.default_rng(seed)
    shares = draws.dirichlet([alpha] * 10, peers).T + 1e-3
    shares /= shares.sum(1, keepdims=True)
    owner = np.array([draws.choice(peers, p=shares[label]) for label in y[:count]])
    return divided(x, y, [np.flatnonzero(owner == i) for i in range(peers)], test)


def mnist(*arguments):
    return skewed("mnist", *arguments)


def fashion(*arguments):
    return skewed("fashion-mnist", *arguments)


def cifar(peers):
    x, y, test = halved_images("cifar10")
    return divided(x, y, [torch.arange(i, 8_000, peers) for i in range(peers)], test)


def digits(peers, alpha, seed):
    return dfl.PeerData.load("digits", peers, "dirichlet", seed, alpha=alpha)


def friedman(count, peers, seed, noise=1.0):
    """Friedman's first regression problem; peers hold ranges of the fourth input."""
    draws = torch.Generator().manual_seed(seed)
    x = torch.rand(count + TEST, 10, generator=draws)
    y = 10 * torch.sin(torch.pi * x[:, 0] * x[:, 1]) + 20 * (x[:, 2] - 0.5) ** 2
    y += 10 * x[:, 3] + 5 * x[:, 4] + noise * torch.randn(len(x), generator=draws)
    x = (x - 0.5) * 12**0.5
    y = (y - 14.4) / 5
    parts = x[:count, 3].argsort().tensor_split(peers)
    return divided(x, y, parts, (x[count:], y[count:]))


def waves(count, peers, seed):
    """A regression with almost no noise, on IID peers."""
    x = torch.randn(count + TEST, 4, generator=torch.Generator().manual_seed(seed))
    y = torch.sin(2 * x[:, 0]) + x[:, 1] * x[:, 2] / 2 + 0.05 * x[:, 3].roll(1)
    parts = torch.arange(count).tensor_split(peers)
    return divided(x, y, parts, (x[count:], y[count:]))


def adult(count, peers, label, order, seed):
    """Predict the column ``label``; peers hold ranges of the column ``order``."""
    table = pd.read_csv(data_file("adult/adult.data.gz"), header=None)
    table = table.rename(columns={0: "age", 4: "education", 12: "hours", 14: "income"})
    table = table.sample(count + 2 * TEST, random_state=seed)
    ranked = table[order][:count].rank(method="first").to_numpy().argsort()
    target = table.pop(label)
    numbers = table.select_dtypes("number")
    categories = pd.get_dummies(table.drop(columns=numbers.columns))
    columns = (numbers - numbers.mean()) / numbers.std(), categories
    x = torch.tensor(pd.concat(columns, axis=1).to_numpy(np.float32))
    if label == "income":
        y = torch.tensor(target.str.contains(">").to_numpy(np.int64))
    else:
        y = torch.tensor(((target - target.mean()) / target.std()).to_numpy(np.float32))
    return divided(x, y, np.array_split(ranked, peers), (x[count:], y[count:]))


def patients():
    """Each of the 42 patients of Parkinsons Telemonitoring is a peer."""
    table = pd.read_csv(data_file("parkinsons/parkinsons_updrs.tsv"), sep="\t")
    table = table.drop(columns="motor_UPDRS")  # it is a part of the target
    return dfl.PeerData.from_table(table, "total_UPDRS", peer="subject#")


def grid(side):
    return nx.convert_node_labels_to_integers(nx.grid_2d_graph(side, side))


def grey_cnn():
    return cnn((1, 8), (288, 10), padding=0)


SETTINGS = {  # from a seed: the graph, the data and the model
    "Parkinson's MLP, 4-regular 42": lambda s: ("random-regular", patients(), "mlp"),
    "Parkinson's linear, ring 42": lambda s: ("ring", patients(), "linear"),
    "Friedman MLP, ring 12": lambda s: ("ring", friedman(2000, 12, s, 0.5), "mlp"),
    "Friedman MLP, ring 20": lambda s: ("ring", friedman(5000, 20, s), "mlp"),
    "Friedman MLP, grid 36": lambda s: (
        grid(6),
        friedman(6000, 36, s),
        mlp(10, 32, 32, 1),
    ),
    "Friedman tanh MLP, complete 10": lambda s: (
        "complete",
        friedman(4000, 10, s),
        mlp(10, 48, 48, 1, activation=nn.Tanh),
    ),
    "waves MLP, hypercube 8": lambda s: ("hypercube", waves(3000, 8, s), "mlp"),
    "Adult age MLP, torus 16": lambda s: (
        "torus",
        adult(5000, 16, "age", "education", s),
        "mlp",
    ),
    "Adult hours MLP, scale-free 14": lambda s: (
        "scale-free",
        adult(4000, 14, "hours", "age", s),
        "mlp",
    ),
    "Adult MLP, tree 31": lambda s: (
        nx.balanced_tree(2, 4),
        adult(9000, 31, "income", "age", s),
        "mlp",
    ),
    "Adult logistic, path 30": lambda s: (
        "path",
        adult(6000, 30, "income", "education", s),
        "logistic",
    ),
    "digits softmax, ring 48": lambda s: ("ring", digits(48, 0.5, s), "logistic"),
    "digits softmax, ring 64": lambda s: ("ring", digits(64, 2.0, s), "logistic"),
    "digits MLP, ring 32": lambda s: ("ring", digits(32, 0.5, s), "mlp"),
    "digits MLP, barbell 20": lambda s: (
        nx.barbell_graph(6, 8),
        digits(20, 1.0, s),
        "mlp",
    ),
    "MNIST softmax, path 28": lambda s: ("path", mnist(8000, 28, 0.5, s), "logistic"),
    "MNIST MLP, path 22": lambda s: ("path", mnist(9000, 22, 3.0, s), "mlp"),
    "MNIST deep MLP, ladder 40": lambda s: (
        nx.ladder_graph(20),
        mnist(10_000, 40, 1.0, s),
        mlp(196, 32, 32, 10),
    ),
    "MNIST CNN, six cliques of 3": lambda s: (
        nx.ring_of_cliques(6, 3),
        mnist(6000, 18, 0.3, s),
        grey_cnn(),
    ),
    "Fashion softmax, ring 20": lambda s: (
        "ring",
        fashion(6000, 20, 0.5, s),
        "logistic",
    ),
    "Fashion MLP, ring 14": lambda s: ("ring", fashion(5000, 14, 1.0, s), "mlp"),
    "Fashion MLP, path 24": lambda s: ("path", fashion(8000, 24, 0.2, s), "mlp"),
    "Fashion CNN, lollipop 18": lambda s: (
        nx.lollipop_graph(4, 14),
        fashion(7000, 18, 0.5, s),
        grey_cnn(),
    ),
    "CIFAR-10 CNN, ring 12": lambda s: (
        "ring",
        cifar(12),
        cnn((3, 16), (784, 10), padding=0),
    ),
}


def table_row(name, seed):
    """Return a setting's row; a score is an accuracy or a mean squared error."""
    with use_as_global_rng(torch.Generator().manual_seed(seed)):
        arguments = SETTINGS[name](seed)
    run = dfl.simulate(*arguments, seed=seed)
    fast, full = (measure(run, protocol) for protocol in ("fast-retrain", "retrain"))
    scores = [fast.pop("score"), full.pop("score")]
    if run.score == "accuracy":
        is_accurate = scores[0] >= scores[1] - 2
        shown = [f"{score:.1f}" for score in scores]
    else:  # a negated RMSE
        is_accurate = scores[0] ** 2 <= 1.1 * scores[1] ** 2
        shown = [f"{score**2:.3g}" for score in scores]
    shares = 100 * fast / full
    return {
        "setting": name,
        "solver": dfl.FastRetrain().chosen_options(run)["solver"],
        "fast-retrain": shown[0],
        "retrain": shown[1],
        **{cost: f"{shares[cost]:.0f}" for cost in (*COSTS, "CPU time")},
        "passes": "yes" if is_accurate and (fast <= full)[list(COSTS)].all() else "no",
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("settings", nargs="*", default=SETTINGS)
    parser.add_argument("--seed", type=int, default=SEED)
    options = parser.parse_args()
    rows = [table_row(name, options.seed) for name in options.settings]
    write_table("long_graphs", rows)


if __name__ == "__main__":
    main()
