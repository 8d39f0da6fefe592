"""Runs of a small CNN, which 0.8.0 trained with the kernel ``convolutional``.

``python deleted_kernel.py``, with that release on the path, writes its runs into the
current folder. ``deleted_kernel.tar.xz`` holds them.
"""

import numpy as np
from torch import nn

import dfl_unlearn as dfl

KERNELS = "auto", "convolutional"


def given():
    """Return the data and the model."""
    images = (np.arange(24 * 16).reshape(24, 16) * 7 % 11 / 8).astype(np.float32)
    labels = np.arange(24) % 2
    peers = [(images[a:b], labels[a:b]) for a, b in ((0, 4), (4, 11), (11, 20))]
    data = dfl.PeerData.from_tensors(peers, test=(images[20:], labels[20:]))
    module = nn.Sequential(
        nn.Unflatten(1, (1, 4, 4)),
        *(nn.Conv2d(1, 3, 3, padding=1), nn.MaxPool2d(2), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(12, 2)),
    )
    model = dfl.FlatModel.from_module(module, "cross-entropy", start="fresh")
    return {"data": data, "model": model}


def trained(kernel, rounds, **more):
    local = dfl.LocalSteps(steps=2, batch_size=3, learning_rate=0.1)
    settings = {"rounds": rounds, "local": local, "kernel": kernel, "seed": 0}
    return dfl.simulate("path", **given(), **settings, **more)


if __name__ == "__main__":
    for name in KERNELS:
        run = trained(name, 3, folder=name)
        assert run.info["arithmetic"]["kernel"] == "convolutional"
