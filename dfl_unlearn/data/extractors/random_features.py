"""Random feature extractors, which need no download and no training data."""

import math

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn._core.run_size_limits import LOAD_BYTES, check_limit
from dfl_unlearn.data.extractors.interface import Extractor, FeatureOptions, Network
from dfl_unlearn.data.formats.document_bytes_and_dates import padded_bytes_to_texts
from dfl_unlearn.rng import RngTree

_WIDTH = 512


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
