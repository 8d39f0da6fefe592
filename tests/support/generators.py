"""A tiny image generator: four classes of noisy bars, on unequal peers."""

from functools import cache

import torch
from torch import nn

import dfl_unlearn as dfl

CLASSES, SIZES = 4, (30, 14, 22)
REQUEST = dfl.ForgetRequest.class_(1)
LOCAL = dfl.LocalSteps(steps=2, batch_size=8, optimizer="adam", learning_rate=0.01)


def bars(count, seed=0):
    """Return 4 x 4 images in which the class selects the bright row."""
    labels = torch.arange(count) % CLASSES
    images = 0.3 * torch.rand(
        count, 4, 4, generator=torch.Generator().manual_seed(seed)
    )
    images[torch.arange(count), labels] += 0.7
    return images, labels


def peers(change=lambda images, labels: images):
    parts = [bars(size, seed) for seed, size in enumerate(SIZES)]
    parts = [(change(images, labels), labels) for images, labels in parts]
    return dfl.PeerData.from_tensors(parts, test=bars(12, 9))


DATA = peers()
MODEL = dfl.zoo.build(
    "image-generator", input_shape=(4, 4), num_classes=CLASSES, width=24
)


class ConvDenoiser(nn.Module):
    def __init__(self, channels=1, dropout=0.0):
        super().__init__()
        with torch.random.fork_rng():
            torch.manual_seed(0)
            self.label = nn.Embedding(CLASSES, 3)
            self.first = nn.Conv2d(channels, 3, 3, padding=1)
            self.last = nn.Conv2d(3, channels, 1)
        self.dropout = nn.Dropout(dropout)

    def forward(self, noisy, time, labels):
        shift = (self.label(labels) + time[:, None])[:, :, None, None]
        return self.last(self.dropout((self.first(noisy) + shift).tanh()))


def trained(data=DATA, model=MODEL, *, rounds=3, folder=None, more=None, **settings):
    config = dfl.SimulationConfig.plain(rounds=rounds, **{"local": LOCAL, **settings})
    return dfl.simulate("path", data, model, config, folder=folder, **more or {})


@cache
def drawing_run():
    """Return a run that has learned to draw every class."""
    return trained(rounds=50)


@cache
def generator_outcome():
    return dfl.unlearn(trained(), REQUEST, "fine-tune", reference=True)
