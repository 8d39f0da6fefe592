"""Speed and accuracy of ``precision="bfloat16"``, relative to float32.

``extraction`` times ``with_features`` for DINOv2-small on CIFAR-10, without the cache
and including loading the model and padding the batches. ``training`` times the rounds
of a ResNet-18 on two peers. The variants alternate in one process and thread. Each time
is the median CPU time of a number of repetitions that is fixed beforehand.

``accuracy`` cross-validates a least-squares head on the features of each precision, so
every image is tested once. The 95 % interval of the paired difference treats the images
as independent. It does not cover the variation between training sets.

Needs the extra ``features``, the model hub and CIFAR-10.

    python benchmarks/precision.py
    python benchmarks/precision.py --timing-only
    python benchmarks/precision.py --parts accuracy --accuracy-images 3000
"""

import argparse
import math
import os
import statistics
import time
from functools import partial

os.environ.setdefault("OMP_NUM_THREADS", "1")

import torch
from tables import write_table
from torchvision.models import resnet18

from dfl_unlearn import LocalSteps, PeerData, SimulationConfig, simulate
from dfl_unlearn._core.bfloat16 import is_emulated

PRECISIONS = ("full", "bfloat16")
FOLDS, L2 = 5, 1e-4  # the regularization of ridge-head


def cifar10(images: int, peers: int = 1) -> PeerData:
    """Return this many images, a tenth of them as the test set."""
    sizes = {"rows": images - images // 10, "test_rows": images // 10}
    return PeerData.load("cifar10", peers=peers, dataset_options=sizes)


def features(data: PeerData, pixels: int, precision: str) -> PeerData:
    return data.with_features(
        "dinov2-small", pixels=pixels, precision=precision, cache=False, progress=False
    )


def compare_times(part: str, variants: dict, repetitions: int) -> list[dict]:
    """Run functions that return seconds in turn; the first is the baseline."""
    seconds = {name: [] for name in variants}
    for repetition in range(repetitions):
        for name in list(variants)[:: -1 if repetition % 2 else 1]:
            seconds[name].append(variants[name]())
    rows, usual = [], next(iter(seconds.values()))
    for name, own in seconds.items():
        ratios = [a / b for a, b in zip(usual, own, strict=True)]
        median = statistics.median(own)
        ratio = statistics.median(usual) / median
        print(
            f"{part}, {name}: {median:.3g} s, {ratio:.2f} times as fast "
            f"({min(ratios):.2f} to {max(ratios):.2f} over {repetitions} repetitions)"
        )
        rows.append({"part": part, "variant": name, "seconds": median, "ratio": ratio})
    return rows


def time_extraction(images: int, pixels: int, repetitions: int) -> list[dict]:
    def seconds(data: PeerData, precision: str) -> float:
        began = time.process_time()
        features(data, pixels, precision)
        return time.process_time() - began

    for precision in PRECISIONS:  # imports, the download and the libraries' caches
        seconds(cifar10(20), precision)
    data = cifar10(images)
    variants = {each: partial(seconds, data, each) for each in PRECISIONS}
    return compare_times(f"extraction of {images} images", variants, repetitions)


class RoundEnds:
    """The CPU time at the end of every round."""

    def __init__(self) -> None:
        self.times = []

    def on_round(self, info) -> None:
        self.times.append(time.process_time())


def time_training(pixels: int, steps: int, repetitions: int) -> list[dict]:
    small = cifar10(160, peers=2)

    def resized(batch):
        x = torch.nn.functional.interpolate(batch.inputs / 255, size=pixels)
        return x, batch.labels

    x, y = resized(small.store)
    parts = list(zip(x.chunk(2), y.chunk(2), strict=True))
    data = PeerData.from_tensors(parts, test=resized(small.test))
    model = resnet18(num_classes=10, norm_layer=partial(torch.nn.GroupNorm, 32))
    local = LocalSteps(steps=steps, batch_size=24, learning_rate=0.01)

    def seconds(**settings) -> float:
        config = SimulationConfig.plain(
            rounds=2, local=local, evaluate_every=0, **settings
        )
        ends = RoundEnds()
        simulate("complete", data, model, config, callbacks=[ends])
        return ends.times[1] - ends.times[0]  # the first round warms up

    variants = {
        "full": seconds,
        "full, channels-last": partial(seconds, kernel="channels-last"),
        "bfloat16, loop": partial(seconds, precision="bfloat16", kernel="loop"),
        "bfloat16": partial(seconds, precision="bfloat16"),
    }
    return compare_times(f"round of ResNet-18 at {pixels} px", variants, repetitions)


def cross_validated(x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    """Return whether each sample is classified correctly by the other folds."""
    fold = torch.arange(len(y)) % FOLDS
    targets = torch.nn.functional.one_hot(y).double()
    correct = torch.empty(len(y), dtype=torch.bool)
    for held in (fold == k for k in range(FOLDS)):
        seen = x[~held]
        gram = seen.T @ seen + L2 * len(seen) * torch.eye(x.shape[1])
        weights = torch.linalg.solve(gram, seen.T @ targets[~held])
        correct[held] = (x[held] @ weights).argmax(1) == y[held]
    return correct


def measure_accuracy(images: int, pixels: int) -> dict:
    data = cifar10(images)
    y = torch.cat([data.store.labels, data.test.labels])
    found = [features(data, pixels, precision) for precision in PRECISIONS]
    x = [torch.cat([each.store.inputs, each.test.inputs]) for each in found]
    full, reduced = (100 * cross_validated(each, y).double() for each in x)
    change = reduced - full
    row = {
        "images": len(y),
        "full": float(full.mean()),
        "bfloat16": float(reduced.mean()),
        "difference": float(change.mean()),
        "half_width": 1.96 * float(change.std()) / math.sqrt(len(y)),
        "gained": int((change > 0).sum()),
        "lost": int((change < 0).sum()),
        "mean_cosine": float(torch.cosine_similarity(*x).mean()),
    }
    print(
        "accuracy on {images} images: {full:.2f} % in float32, {bfloat16:.2f} % in "
        "bfloat16, difference {difference:+.2f} ± {half_width:.2f} points ({gained} "
        "images gained, {lost} lost), mean cosine {mean_cosine:.4f}".format(**row)
    )
    return row


def main() -> None:
    parts = ["extraction", "training", "accuracy"]
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--timing-only", action="store_true", help="skip accuracy")
    parser.add_argument("--repetitions", type=int, default=3)
    parser.add_argument("--images", type=int, default=2000, help="for timing")
    parser.add_argument("--accuracy-images", type=int, default=10_000)
    parser.add_argument("--pixels", type=int, default=98, help="for DINOv2")
    parser.add_argument("--training-pixels", type=int, default=96)
    parser.add_argument("--steps", type=int, default=3, help="per peer and round")
    given = parser.parse_args()
    emulated = is_emulated(torch.device("cpu"))
    print(f"bfloat16 instructions: {'none, emulated' if emulated else 'present'}")
    rows = []
    if "extraction" in given.parts:
        rows += time_extraction(given.images, given.pixels, given.repetitions)
    if "training" in given.parts:
        rows += time_training(given.training_pixels, given.steps, given.repetitions)
    if rows:
        write_table("precision", rows)
    if "accuracy" in given.parts and not given.timing_only:
        row = measure_accuracy(given.accuracy_images, given.pixels)
        write_table("precision_accuracy", [row])


if __name__ == "__main__":
    main()
