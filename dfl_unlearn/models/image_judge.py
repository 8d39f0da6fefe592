"""The classifier that scores generated images.

It has seen the forget set, so it belongs to the simulator's evaluation: no model holds
it, and no file. A classifier names a class even for a blot. The judge therefore answers
``NONE`` for an image that is further from every real image of that class than 99 % of
these are from their nearest neighbour in it.
"""

import math
from weakref import WeakKeyDictionary

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from dfl_unlearn._core.optimizer_step import step_optimizer
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.image_generator import ImageGenerator
from dfl_unlearn.rng import RngTree

NONE = -1
STEPS = 600
_BATCH, _RATE, _INPUT_NOISE = 128, 3e-3, 0.2
_PER_CLASS, _ACCEPTED = 600, 0.99
_FORGET_IMAGES, _RETAIN_IMAGES = 200, 600

_JUDGES: WeakKeyDictionary[PeerData, Judge] = WeakKeyDictionary()


class Judge:
    """An MLP that is trained on up to 600 of the peers' images of each class."""

    def __init__(self, model: ImageGenerator, data: PeerData) -> None:
        """Train the classifier; the result does not depend on the run's seed."""
        self.model, self._real = model, {}
        labels = data.store.labels.numpy()
        for label in np.unique(labels[data.keep]).tolist():
            rows = torch.from_numpy(np.flatnonzero(data.keep & (labels == label)))
            rows = _evenly_spaced(rows, min(len(rows), _PER_CLASS))
            self._real[label] = _pixels(model.images(data.store.inputs[rows]))
        self._radius = {label: _radius(x) for label, x in self._real.items()}
        layers = nn.Linear(math.prod(model.shape), 128), nn.ReLU(), nn.Linear(128, 32)
        module = nn.Sequential(*layers, nn.Tanh(), nn.Linear(32, model.classes))
        self._classifier = FlatModel(module, "cross-entropy")
        self._params = self._trained_params()

    @staticmethod
    def of(model: ImageGenerator, data: PeerData) -> Judge:
        """Return the judge of these data, which is kept in memory while they are."""
        if data not in _JUDGES or _JUDGES[data].model is not model:
            _JUDGES[data] = Judge(model, data)
        return _JUDGES[data]

    @torch.enable_grad()
    def _trained_params(self) -> Tensor:
        pixels = torch.cat(list(self._real.values()))
        labels = torch.tensor([label for label, x in self._real.items() for _ in x])
        params = self._classifier.init(RngTree(0)).requires_grad_()
        optimizer, draws = torch.optim.Adam([params], _RATE), RngTree(0).torch("batch")
        for rows in torch.randint(len(labels), (STEPS, _BATCH), generator=draws):
            noise = _INPUT_NOISE * torch.randn(_BATCH, pixels.shape[1], generator=draws)
            loss = self._classifier.loss(params, (pixels[rows] + noise, labels[rows]))
            (params.grad,) = torch.autograd.grad(loss, params)
            step_optimizer(optimizer)
        return params.detach()

    def classes(self, images: Tensor) -> Tensor:
        """Return the class of each image ``(B, C, H, W)`` in [0, 1], or ``NONE``."""
        pixels = _pixels(images)
        likeliest = self._classifier.predict(self._params, pixels).argmax(1)
        answers = torch.full_like(likeliest, NONE)
        for label, real in self._real.items():
            is_near = torch.cdist(pixels, real).amin(1) <= self._radius[label]
            answers[is_near & (likeliest == label)] = label
        return answers

    def drawn(self, params: Tensor, classes: NDArray[np.int64]) -> float:
        """Return the share of images that show one of the classes, when asked for it.

        A class that an earlier request removed may have been steered to one of them.
        Images are requested for each such class too, and the largest share counts.
        """
        forgotten = torch.from_numpy(classes)
        asked = _evenly_spaced(forgotten, _FORGET_IMAGES)
        hits = [self.classes(self.model.generate(params, asked)) == asked]
        for label in set(range(self.model.classes)).difference(self._real):
            images = self.model.generate(params, torch.full_like(asked, label))
            hits.append(torch.isin(self.classes(images), forgotten))
        return float(torch.stack(hits).double().mean(1).max())

    def frechet(self, params: Tensor, real: TensorBatch) -> float:
        """Return the distance of generated to real images, in the last 32 features."""
        rows = _evenly_spaced(real.labels.argsort(stable=True), _RETAIN_IMAGES)
        generated = self.model.generate(params, real.labels[rows])
        features = (
            self._classifier.features(self._params, _pixels(images))
            for images in (generated, self.model.images(real.inputs[rows]))
        )
        return frechet_distance(*features)


def frechet_distance(one: Tensor, other: Tensor) -> float:
    """Return the squared Fréchet distance of Gaussians fitted to two sets ``(B, d)``.

    For means m, m' and covariances S, S', it is
    ``|m - m'|^2 + tr(S + S' - 2 (S S')^(1/2))``; NaN if a value is not finite.
    """
    one, other = one.double(), other.double()
    product = one.T.cov() @ other.T.cov()
    if not product.isfinite().all():
        return math.nan
    root = torch.linalg.eigvals(product).real.clamp(min=0).sqrt().sum()
    shift = (one.mean(0) - other.mean(0)).square().sum()
    return float(shift + one.var(0).sum() + other.var(0).sum() - 2 * root)


def _pixels(images: Tensor) -> Tensor:
    return 2 * images.flatten(1).float() - 1


def _evenly_spaced(values: Tensor, count: int) -> Tensor:
    """Return ``count`` of the values; they repeat if there are fewer."""
    return values[torch.arange(count) * len(values) // count]


def _radius(pixels: Tensor) -> float:
    distances = torch.cdist(pixels, pixels).fill_diagonal_(math.inf).amin(1)
    return float(distances.kthvalue(math.ceil(_ACCEPTED * len(pixels))).values)
