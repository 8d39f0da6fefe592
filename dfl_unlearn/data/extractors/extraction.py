"""Batched feature extraction with deduplication, caching and progress output."""

import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from hashlib import sha256

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn.data.extractors.cache import FeatureCache
from dfl_unlearn.data.extractors.interface import (
    Extractor,
    FeatureOptions,
    Network,
    check_batch_independence,
    summarize_error,
)
from dfl_unlearn.data.formats.document_bytes_and_dates import PADDING
from dfl_unlearn.errors import DataError, DflUnlearnError

_KEPT_EVERY = 256  # samples between cache writes; a killed process loses these
_LINE_SECONDS = 30.0


def extract_features(
    extractor: Extractor,
    parts: Sequence[Tensor],
    options: FeatureOptions,
    *,
    texts: bool,
) -> list[Tensor]:
    """Return float32 features ``(R, K)`` of each part; the first must not be empty."""
    keys = [sample_hashes(part, texts) for part in parts]
    cache = FeatureCache(extractor.key if options.cache else None)
    known = cache.read({key for each in keys for key in each})
    missing: dict[tuple[object, ...], dict[bytes, Tensor]] = {}  # by dtype and shape
    for part, named in zip(parts, keys, strict=True):
        for row, key in enumerate(named):
            if key not in known:
                missing.setdefault((part.dtype, *part.shape[1:]), {})[key] = part[row]
    if missing:
        network, total = extractor.load(), sum(map(len, missing.values()))
        small = options.device == "cpu" and not extractor.drawn
        size = options.batch_size or (8 if small else 128)
        shown = options.progress and not extractor.drawn
        with _progress_callback(
            f"features of {extractor.name}", total, shown
        ) as advance:
            for rows in missing.values():
                known |= _compute_and_cache(network, rows, size, cache, advance)
    width = len(known[keys[0][0]]) // 4
    joined = (bytearray().join(known[key] for key in each) for each in keys)
    return [
        torch.from_numpy(np.frombuffer(each, np.float32).reshape(-1, width))
        for each in joined
    ]


def extract_batch_features(network: Network, rows: Tensor) -> Tensor:
    """Return the features of one batch, float32 on the CPU."""
    try:
        with torch.no_grad():
            found = network(rows.clone()).detach().to("cpu", torch.float32)
    except DflUnlearnError:
        raise
    except Exception as error:
        raise DataError(
            f"extractor: must take inputs of shape {tuple(rows.shape[1:])}, got "
            f"{summarize_error(error)}; for images set pixels= to a supported size, "
            "and if memory ran out use a smaller batch_size="
        ) from error
    if len(found) != len(rows) or not found.numel() or not found.isfinite().all():
        raise DataError(
            f"extractor: must return finite features for each of {len(rows)} samples, "
            f"got the shape {tuple(found.shape)} with "
            f"{int((~found.isfinite()).sum())} non-finite values; check its weights "
            "and its last layer"
        )
    return found


def _compute_and_cache(
    network: Network,
    rows: Mapping[bytes, Tensor],
    size: int,
    cache: FeatureCache,
    advance: Callable[[int], None],
) -> dict[bytes, bytes]:
    """Compute features keyed by sample hash, caching them along the way."""
    keys = list(rows)
    found: dict[bytes, bytes] = {}
    waiting: dict[bytes, bytes] = {}
    try:
        for begin in range(0, len(keys), size):
            taken = keys[begin : begin + size]
            # Pad to a full batch: rounding in a matrix product can depend on its size.
            batch = torch.stack([rows[taken[k % len(taken)]] for k in range(size)])
            features = extract_batch_features(network, batch)
            if begin == 0:
                last = len(taken) - 1
                alone = extract_batch_features(network, batch[[last] * size])
                check_batch_independence(features[last], alone[0], last)
            for key, row in zip(taken, features.numpy(), strict=False):
                found[key] = waiting[key] = row.tobytes()
            if len(waiting) >= _KEPT_EVERY:
                cache.write(waiting)
                waiting.clear()
            advance(len(taken))
    finally:
        cache.write(waiting)
    return found


def sample_hashes(part: Tensor, texts: bool) -> list[bytes]:
    """Return the hash of every sample, ignoring the padding of documents."""
    kind = b"text|" if texts else f"{part.dtype}{tuple(part.shape[1:])}|".encode()
    padding = PADDING if texts else b""
    return [sha256(kind + x.tobytes().rstrip(padding)).digest() for x in part.numpy()]


@contextmanager
def _progress_callback(
    label: str, total: int, shown: bool
) -> Iterator[Callable[[int], None]]:
    """Yield a callback that advances a progress bar, or prints lines if not a TTY."""
    if shown and sys.stderr.isatty():
        from rich.console import Console
        from rich.markup import escape
        from rich.progress import MofNCompleteColumn, Progress

        columns = (*Progress.get_default_columns(), MofNCompleteColumn())
        with Progress(*columns, console=Console(stderr=True)) as bar:
            task = bar.add_task(escape(label), total=total)
            yield lambda rows: bar.advance(task, rows)
        return
    done, begun = 0, time.monotonic()
    due = begun + 3

    def advance(rows: int) -> None:
        nonlocal done, due
        done, now = done + rows, time.monotonic()
        if shown and (now >= due or done == total):
            due, left = now + _LINE_SECONDS, (now - begun) * (total - done) / done
            rest = f"{left / 60:.0f} min" if left > 90 else f"{left:.0f} s"
            end = f", about {rest} left" if done < total else ""
            sys.stderr.write(f"{label}: {done:,} of {total:,} samples{end}\n")

    yield advance
