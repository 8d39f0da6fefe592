"""Twenty tasks with modules as users write them, for ``exact_networks.py``."""

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache
from itertools import pairwise
from pathlib import Path

import numpy as np
import pandas as pd
import torch
from torch import nn
from torch.nn import functional as F

import dfl_unlearn as dfl

MOMENTUM, ADAM = {"momentum": 0.9}, {"optimizer": "adam"}
USERS, ITEMS = 120, 80


@dataclass(frozen=True)
class Task:
    """``samples`` returns inputs and labels; the last ``test`` are held out.

    Unless ``network`` names a topology and its peers, there are 10 peers with a server,
    or 16 on a 4-regular graph. With ``converging``, training has the decay of that
    function instead of a cosine, a server weighs peers by their updates, and
    ``first_rate`` is already tuned.
    """

    samples: Callable
    module: Callable
    server: bool
    rounds: int
    first_rate: float
    local: dict = field(default_factory=lambda: MOMENTUM)
    loss: object = None
    test: int = 2_000
    network: tuple[str, int] | None = None
    converging: bool = False


def data_file(name):
    return Path(os.environ["DFL_UNLEARN_DATA"], name)


@cache
def images(name, count, side):
    """Return ``count`` training images and 2,000 test images, standardized."""
    options = {"rows": count, "test_rows": 2_000}
    if name == "fashion-mnist":
        name, options = "arrays", {"file": data_file("fashion-mnist/fashion_12k.npz")}
    data = dfl.PeerData.load(name, 1, dataset_options=options)
    x = torch.cat([data.store.inputs[:count], data.test.inputs[:2_000]]).float()
    y = torch.cat([data.store.labels[:count], data.test.labels[:2_000]])
    x = x if name == "cifar10" else x.reshape(-1, 1, 28, 28)
    x = F.adaptive_avg_pool2d(x, side)
    return (x - x[:count].mean()) / x[:count].std(), y


def digits():
    data = dfl.PeerData.load("digits", 1)
    x = torch.cat([data.store.inputs, data.test.inputs]).float().view(-1, 1, 8, 8)
    training = x[: len(data.store)]
    labels = torch.cat([data.store.labels, data.test.labels])
    return (x - training.mean()) / training.std(), labels


def noisy_labels():
    x, y = images("mnist", 12_000, 16)
    y = y.clone()
    y[:12_000:4] = torch.from_numpy(np.random.default_rng(0).integers(10, size=3_000))
    return x, y


def two_digits():
    x, y = images("mnist", 15_000, 12)
    other = torch.cat(
        [torch.arange(15_000).roll(1), torch.arange(15_000, 17_000).roll(1)]
    )
    return torch.cat([x, x[other]], dim=3), 10 * y + y[other]


def standardized(frame):
    values = torch.tensor(frame.to_numpy(np.float32))
    return (values - values.mean(0)) / values.std(0)


def adult():
    table = pd.read_csv(data_file("adult/adult.data.gz"), header=None)
    labels = torch.tensor(table.pop(14).str.contains(">").to_numpy(np.int64))
    numbers = table.select_dtypes("number")
    categories = pd.get_dummies(table.drop(columns=numbers.columns))
    inputs = standardized(numbers), torch.tensor(categories.to_numpy(np.float32))
    return torch.cat(inputs, dim=1), labels


def fewer(samples, count, test):
    return tuple(torch.cat([x[:count], x[-test:]]) for x in samples)


def ratings():
    """Return 9,000 pairs of a user and an item, and whether the user likes it."""
    generator = torch.Generator().manual_seed(0)
    tastes = torch.randn(USERS + ITEMS, 4, generator=generator)
    chosen = torch.randperm(USERS * ITEMS, generator=generator)[:9_000]
    pairs = torch.stack([chosen // ITEMS, USERS + chosen % ITEMS], dim=1)
    affinity = torch.normal(tastes[pairs].prod(1).sum(1), 0.3, generator=generator)
    return pairs, (affinity > 0).long()


def parkinsons():
    table = pd.read_csv(data_file("parkinsons/parkinsons_updrs.tsv"), sep="\t")
    table = table.sample(frac=1, random_state=0).drop(
        columns=["subject#", "motor_UPDRS"]
    )
    targets = standardized(table.pop("total_UPDRS"))
    return standardized(table), targets


def mlp(*widths, activation=nn.ReLU):
    layers = [x for pair in pairwise(widths) for x in (nn.Linear(*pair), activation())]
    return nn.Sequential(nn.Flatten(), *layers[:-1])


def cnn(channels, widths, window=3, padding=1):
    layers = []
    for pair in pairwise(channels):
        layers += [
            nn.Conv2d(*pair, window, padding=padding),
            nn.ReLU(),
            nn.MaxPool2d(2),
        ]
    return nn.Sequential(*layers, *mlp(*widths))


def initialized(module, initializer):
    for weights in module.parameters():
        (initializer if weights.ndim > 1 else nn.init.zeros_)(weights)
    return module


def kaiming_with_dropout():
    *body, head = cnn((1, 8, 16), (256, 64, 10))
    module = nn.Sequential(*body, nn.Dropout(0.25), head, nn.LogSoftmax(dim=1))
    return initialized(module, nn.init.kaiming_normal_)


def normalized(inputs, outputs, stride=1):
    convolution = nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(outputs))


class Residual(nn.Module):
    def __init__(self, inputs, width):
        super().__init__()
        self.down = normalized(inputs, width, stride=2)
        self.first, self.second = normalized(width, width), normalized(width, width)

    def forward(self, x):
        x = self.down(x).relu()
        return (x + self.second(self.first(x).relu())).relu()


def resnet():
    blocks = Residual(1, 16), Residual(16, 32)
    return nn.Sequential(*blocks, nn.AdaptiveAvgPool2d(1), *mlp(32, 10))


class Transformer(nn.Module):
    def __init__(self, dropout=0.0):
        super().__init__()
        self.patches, self.head = nn.Conv2d(1, 32, 5, stride=5), nn.Linear(32, 10)
        self.positions = nn.Parameter(0.02 * nn.init.normal_(torch.empty(9, 32)))
        layers = (
            nn.TransformerEncoderLayer(32, 2, 64, dropout, batch_first=True)
            for _ in range(2)
        )
        self.encoder = nn.Sequential(*layers)

    def forward(self, x):
        tokens = self.patches(x).flatten(2).mT + self.positions
        return self.head(self.encoder(tokens).mean(1))


class RowLstm(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm, self.head = nn.LSTM(14, 48, batch_first=True), nn.Linear(48, 10)

    def forward(self, x):
        return self.head(self.lstm(x[:, 0])[0][:, -1])


class RowGru(nn.Module):
    """It reads a picture of 10 by 10 pixels two rows at a time."""

    def __init__(self):
        super().__init__()
        self.gru, self.head = nn.GRU(20, 32, batch_first=True), nn.Linear(32, 10)

    def forward(self, x):
        states, _ = self.gru(x.view(len(x), 5, 20))
        return self.head(states[:, -1])


class ResidualMlp(nn.Module):
    def __init__(self):
        super().__init__()
        self.stem = nn.Linear(108, 32)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.LayerNorm(32), *mlp(32, 64, 32, activation=nn.GELU))
            for _ in range(2)
        )
        self.head = nn.Linear(32, 2)

    def forward(self, x):
        x = self.stem(x)
        for block in self.blocks:
            x = x + block(x)
        return self.head(x)


class Recommender(nn.Module):
    def __init__(self):
        super().__init__()
        self.factors, self.head = nn.Embedding(USERS + ITEMS, 8), nn.Linear(8, 2)

    def forward(self, pairs):
        user, item = self.factors(pairs).unbind(1)
        return self.head(user * item)


def row_convolutions():
    first, second = nn.Conv1d(14, 24, 3), nn.Conv1d(24, 24, 3, stride=2)
    body = first, nn.ELU(), second, nn.ELU()
    return nn.Sequential(nn.Flatten(1, 2), *body, *mlp(120, 10))


def tanh_cnn():
    body = nn.Conv2d(1, 16, 3, padding=1), nn.Tanh(), nn.AvgPool2d(2)
    return nn.Sequential(*body, *mlp(256, 10))


def separable_cnn():
    stem = nn.Conv2d(3, 16, 3, stride=2, padding=1)
    depthwise = nn.Conv2d(16, 16, 3, stride=2, padding=1, groups=16)
    body = stem, nn.Hardswish(), depthwise, nn.Conv2d(16, 32, 1), nn.Hardswish()
    return nn.Sequential(*body, *mlp(288, 10))


def converging(samples, module, network, rounds, rate, **options):
    server = network[0] == "server"
    options |= {"network": network, "converging": True}
    return Task(samples, module, server, rounds, rate, **options)


TASKS = {
    "LeNet-5": Task(
        lambda: images("mnist", 12_000, 28),
        lambda: cnn((1, 6, 16), (256, 120, 84, 10), 5, 0),
        False,
        300,
        0.05,
    ),
    "transformer": Task(
        lambda: images("mnist", 8_000, 15), Transformer, False, 150, 0.008, ADAM
    ),
    "table": Task(adult, lambda: mlp(108, 64, 32, 2), False, 300, 0.05, test=5_000),
    "100 classes": Task(
        two_digits, lambda: cnn((1, 8, 16), (288, 96, 100)), False, 300, 0.05
    ),
    "augmentation": Task(
        lambda: images("cifar10", 8_000, 16),
        lambda: cnn((3, 16, 32), (512, 64, 10)),
        False,
        400,
        0.05,
        MOMENTUM | {"crop_padding": 2, "flip": True},
    ),
    "Xavier MLP": Task(
        lambda: images("fashion-mnist", 12_000, 16),
        lambda: initialized(mlp(256, 96, 64, 64, 32, 10), nn.init.xavier_uniform_),
        False,
        300,
        0.05,
    ),
    "large CNN": Task(
        lambda: images("fashion-mnist", 6_000, 16),
        lambda: cnn((1, 16, 128), (2048, 512, 10)),
        True,
        15,
        0.025,
    ),
    "residual network": Task(
        lambda: images("fashion-mnist", 6_000, 14), resnet, True, 20, 0.05
    ),
    "LSTM": Task(lambda: images("fashion-mnist", 8_000, 14), RowLstm, True, 30, 0.1),
    "regression": Task(
        parkinsons, lambda: mlp(19, 64, 64, 1), True, 100, 0.05, test=800
    ),
    "noisy labels": Task(noisy_labels, lambda: mlp(256, 128, 64, 10), True, 50, 0.025),
    "Kaiming CNN": Task(
        lambda: images("fashion-mnist", 10_000, 16),
        kaiming_with_dropout,
        True,
        50,
        0.025,
        loss=nn.NLLLoss(),
    ),
    "GRU": converging(
        lambda: images("mnist", 6_000, 10), RowGru, ("torus", 9), 200, 0.18, local=ADAM
    ),
    "Conv1d": converging(
        lambda: images("fashion-mnist", 8_000, 14),
        row_convolutions,
        ("small-world", 12),
        150,
        0.15,
    ),
    "residual MLP": converging(
        lambda: fewer(adult(), 8_000, 4_000),
        ResidualMlp,
        ("ring", 10),
        200,
        0.00222,
        test=4_000,
    ),
    "tanh CNN": converging(digits, tanh_cnn, ("scale-free", 12), 300, 0.05, test=359),
    "separable CNN": converging(
        lambda: images("cifar10", 6_000, 12), separable_cnn, ("server", 8), 25, 0.09
    ),
    "SiLU MLP": converging(
        lambda: images("mnist", 20_000, 14),
        lambda: mlp(196, 48, 48, 10, activation=nn.SiLU),
        ("server", 20),
        40,
        0.09,
    ),
    "leaky MLP": converging(
        lambda: images("fashion-mnist", 4_000, 14),
        lambda: mlp(196, 96, 10, activation=nn.LeakyReLU),
        ("server", 10),
        60,
        0.03,
    ),
    "embeddings": converging(
        ratings, Recommender, ("server", 10), 30, 0.05, local=ADAM
    ),
}
