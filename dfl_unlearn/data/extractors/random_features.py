"""Random feature extractors, which need no download and no training data."""

import math

import numpy as np
import torch
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray
from threadpoolctl import ThreadpoolController
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn._core.run_size_limits import LOAD_BYTES, check_limit
from dfl_unlearn.data.extractors.interface import Extractor, FeatureOptions, Network
from dfl_unlearn.data.formats.document_bytes_and_dates import padded_bytes_to_texts
from dfl_unlearn.errors import DataError
from dfl_unlearn.rng import RngTree

RIDGE_L2 = {"random-conv": 1e-6}
"""The default ``l2`` of ``ridge-head``, for the extractors that need their own."""

_WIDTH = 512
_CONV_WIDTH = 2304
_PER_FILTER = 18  # features: two signs in 3 x 3 windows
_SMALLEST_SIDE = 5  # pixels, for three windows of one response each
_CORRELATION = 0.9  # of the image prior: per pixel of distance, and between colours
_DAMPING = 0.1  # added to the prior's eigenvalues before whitening


def random_fourier_map(inputs: int, width: int, scale: float, seed: int) -> Network:
    """Return random Fourier features in float64; see ``data.features``."""
    generator = RngTree(seed).numpy("init")
    directions = torch.from_numpy(generator.standard_normal((inputs, width)) / scale)
    phases = torch.from_numpy(generator.uniform(0, 2 * np.pi, width))

    def network(rows: Tensor) -> Tensor:
        flat = as_float_inputs(rows, torch.float64).flatten(1)
        return math.sqrt(2 / width) * torch.cos(flat @ directions + phases)

    return network


def fourier_extractor(
    options: FeatureOptions, rows: Tensor, bound: float | None
) -> Extractor:
    """Return a random Fourier feature extractor for inputs of this shape.

    ``bound`` is a public bound on the norm of a sample, or None.
    """
    options.only("width", "scale", "seed", of="random features")
    inputs, width = math.prod(rows.shape[1:]), options.width or _WIDTH
    check_limit(LOAD_BYTES, 8 * width * (inputs + len(rows)), "width")
    # The distance between two images is about a third of the diagonal of the pixel
    # cube.
    scale = options.scale or (math.sqrt(inputs) if bound is None else bound / 3)
    return Extractor(
        name=f"{width} random Fourier features",
        load=lambda: random_fourier_map(inputs, width, scale, options.seed or 0),
        drawn=True,
        again=options,
    )


def conv_extractor(options: FeatureOptions, rows: Tensor, *, texts: bool) -> Extractor:
    """Return an extractor of untrained 3 x 3 filters for images of this shape."""
    options.only("width", "seed", of="random-conv")
    shape = tuple(rows.shape[1:])
    if texts or len(shape) not in (2, 3) or min(shape[-2:]) < _SMALLEST_SIDE:
        raise DataError(
            "data: must be images of shape (H, W) or (C, H, W) with H, W >= "
            f"{_SMALLEST_SIDE} for random-conv, got "
            f"{'texts' if texts else f'samples of shape {shape}'}; reshape images to "
            "that, or use with_features('random')"
        )
    asked = options.width or _CONV_WIDTH
    validate.integer(width=asked, at_least=_PER_FILTER, why="the features of a filter")
    count, channels = asked // _PER_FILTER, math.prod(shape[:-2])
    numbers = count * (_PER_FILTER * len(rows) + math.prod(shape[-2:]) + 9 * channels)
    check_limit(LOAD_BYTES, 8 * numbers, "width")
    check_limit(LOAD_BYTES, 8 * (9 * channels) ** 2, "data")
    return Extractor(
        name=f"{count * _PER_FILTER} random convolutional features",
        load=lambda: _conv_map(_whitened_filters(channels, count, options.seed or 0)),
        drawn=True,
        again=options,
    )


def _whitened_filters(channels: int, count: int, seed: int) -> NDArray[np.float64]:
    """Return Gaussian filters ``(count, 9 C)``, whitened for the prior, of norm 1."""
    pixels = np.indices((3, 3)).reshape(2, 9).T
    distances = np.linalg.norm(pixels[:, None] - pixels, axis=2)
    colours = _CORRELATION + (1 - _CORRELATION) * np.eye(channels)
    drawn = RngTree(seed).numpy("init").standard_normal((count, 9 * channels))
    with ThreadpoolController().limit(limits=1):
        values, vectors = np.linalg.eigh(np.kron(colours, _CORRELATION**distances))
        filters = drawn @ (vectors / np.sqrt(values + _DAMPING)) @ vectors.T
    return np.asarray(filters / np.linalg.norm(filters, axis=1, keepdims=True))


def _window_means(responses: int) -> NDArray[np.float64]:
    """Return the matrix ``(3, responses)`` that averages three windows of an axis."""
    stride = (responses + 2) // 4  # the windows overlap by about half
    window = responses - 2 * stride
    offsets = np.arange(responses) - stride * np.arange(3)[:, None]
    return np.asarray(((offsets >= 0) & (offsets < window)) / window)


def _conv_map(filters: NDArray[np.float64]) -> Network:
    """Return the roots of the window means of each filter's positive and negative part.

    Each image is computed alone and on one thread, so that its rounding depends neither
    on the other images nor on the number of workers.
    """
    threads = ThreadpoolController()

    def network(rows: Tensor) -> Tensor:
        height, width = rows.shape[-2:]
        pooling = np.kron(_window_means(height - 2), _window_means(width - 2))
        features = np.empty((len(rows), 2, len(filters), len(pooling)))
        with threads.limit(limits=1):
            for row, (positive, negative) in zip(rows.cpu(), features, strict=True):
                pixels = as_float_inputs(row, torch.float64).numpy() - 0.5
                patches = sliding_window_view(pixels, (height - 2, width - 2), (-2, -1))
                patches = patches.reshape(filters.shape[1], -1)
                responses = filters @ patches
                positive[:] = np.maximum(responses, 0, out=responses) @ pooling.T
                negative[:] = positive - filters @ (patches @ pooling.T)
        return torch.from_numpy(np.sqrt(features.clip(0))).flatten(1)

    return network


def ngram_extractor(options: FeatureOptions, rows: Tensor) -> Extractor:
    """Return an extractor of hashed character 3- to 5-grams (no vocabulary needed)."""
    from sklearn.feature_extraction.text import HashingVectorizer

    options.only("width", of="random features of texts")
    width = options.width or _WIDTH
    check_limit(LOAD_BYTES, 8 * width * len(rows), "width")
    counts = HashingVectorizer(analyzer="char_wb", ngram_range=(3, 5), n_features=width)

    def network(rows: Tensor) -> Tensor:
        return torch.from_numpy(counts.transform(padded_bytes_to_texts(rows)).toarray())

    return Extractor(
        name=f"{width} hashed n-grams", load=lambda: network, drawn=True, again=options
    )
