"""MNIST, Fashion-MNIST, CIFAR-10, CIFAR-100 and SVHN.

Importing torchvision takes seconds, so it is used only for downloads and for the
original files of the colour images.
"""

import hashlib
import math
import struct
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.missing_dependency_errors import import_library
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.datasets import Dataset, datasets
from dfl_unlearn.data.formats.parquet_images import (
    describe_encodings,
    find_train_and_test_files,
    read_images,
)
from dfl_unlearn.data.formats.search_path_and_subsets import (
    cache_folder,
    search_folders,
)
from dfl_unlearn.errors import (
    DataError,
    DependencyError,
    InputFileError,
    MissingDataError,
    TorchvisionBuildError,
    UnsafeFormatError,
)

_FILES = tuple(
    f"{part}-{kind}-ubyte"
    for part in ("train", "t10k")
    for kind in ("images-idx3", "labels-idx1")
)

_BATCHES = "cifar-10-batches-py"
# torchvision unpickles these files, which can run code. Only files with the published
# digests are passed to it, and it checks the same digests again.
_CIFAR_MD5 = {
    "data_batch_1": "c99cafc152244af753f735de768cd75f",
    "data_batch_2": "d4bba439e000b95fd0a9bffe97cbabec",
    "data_batch_3": "54ebc095f3ab1f0389bbae665268c751",
    "data_batch_4": "634d18415352ddfa80567beed471001a",
    "data_batch_5": "482c414d41f54cd18b22e5b47cb7c3cb",
    "test_batch": "40351d587109b95175f43aff81a1287e",
}
_CIFAR100_MD5 = {
    "train": "16019d7e3df5f24257cddd939b257f8d",
    "test": "f0ef6b0ae62326f3e7ffdfab6717acfc",
}
_SVHN_MD5 = {
    "train_32x32.mat": "e26dedcc434d2e4c54c9b2d4a06d8373",
    "test_32x32.mat": "eb5a983be6a315427106f1b164d9cef3",
}


@dataclass(frozen=True, kw_only=True)
class _ColourImages:
    """A published dataset of 32 x 32 colour images.

    Attributes:
        name: The registered name.
        credit: Its title and authors.
        loader: Name of torchvision's class.
        folder: Folder of the original files, below torchvision's root.
        digests: MD5 of each original file; the test file is last.
        classes: Number of classes.
        label: Label column of its Parquet tables; None if there is only one.
    """

    name: str
    credit: str
    loader: str
    folder: str
    digests: Mapping[str, str]
    classes: int = 10
    label: str | None = None


@datasets.register("mnist")
def mnist(*, root: str | Path | None = None, download: bool = False) -> Dataset:
    """MNIST, 60,000 + 10,000 handwritten digits of 28 x 28 pixels, from local files.

    The four files are searched for in ``MNIST/raw`` and ``mnist/MNIST/raw``, under
    ``root``, then ``$DFL_UNLEARN_DATA``, then the user's cache.

    Args:
        root: Folder to search first.
        download: Fetch missing files into ``root``, or into the user's cache.

    Returns:
        The dataset; inputs uint8 ``(R, 28, 28)``, 10 classes.

    Raises:
        MissingDataError: If the files are not found and ``download`` is False.
        InputFileError: If a file is damaged or a download fails.
    """
    credit = "MNIST (Y. LeCun and C. Cortes, CC BY-SA 3.0)"
    return _load_idx_files("mnist", "MNIST", credit, root, download)


@datasets.register("fashion-mnist")
def fashion_mnist(*, root: str | Path | None = None, download: bool = False) -> Dataset:
    """Fashion-MNIST, 60,000 + 10,000 pictures of clothes of 28 x 28 pixels.

    The four files are searched for in ``FashionMNIST/raw`` and
    ``fashion-mnist/FashionMNIST/raw``. Everything else is as for ``mnist``.
    """
    credit = "Fashion-MNIST (H. Xiao, K. Rasul and R. Vollgraf, 2017, MIT licence)"
    return _load_idx_files("fashion-mnist", "FashionMNIST", credit, root, download)


@datasets.register("cifar10")
def cifar10(
    *,
    root: str | Path | None = None,
    download: bool = False,
    rows: int | None = None,
    test_rows: int | None = None,
) -> Dataset:
    """CIFAR-10, 50,000 + 10,000 colour photographs of 32 x 32 pixels, from local files.

    The files are searched for in ``root``, then ``$DFL_UNLEARN_DATA``, then the user's
    cache, each with its subfolder ``cifar10``. In each folder the original
    ``cifar-10-batches-py`` takes precedence over the Parquet tables ``train-*.parquet``
    and ``test-*.parquet`` (see ``image-parquet``). Original files are opened only if
    they have the published MD5 digests.

    Args:
        root: Folder to search first.
        download: Fetch missing files into ``root``, or into the user's cache.
        rows: Size of a deterministic subset of the training set; None takes all.
        test_rows: The same for the test set.

    Returns:
        The dataset; inputs uint8 ``(R, 3, 32, 32)``, 10 classes. Its ``source`` says
        which files were read and whether their compression is lossy.

    Raises:
        MissingDataError: If the files are not found and ``download`` is False.
        UnsafeFormatError: If an original file's digest is not the published one.
        InputFileError: If a file is damaged or a download fails.
        DataError: If a Parquet table holds other images.
    """
    images = _ColourImages(
        name="cifar10",
        credit="CIFAR-10 (A. Krizhevsky, V. Nair and G. Hinton, 2009)",
        loader="CIFAR10",
        folder=_BATCHES,
        digests=_CIFAR_MD5,
    )
    return _load_colour_images(images, root, download, rows, test_rows)


@datasets.register("cifar100")
def cifar100(
    *,
    root: str | Path | None = None,
    download: bool = False,
    rows: int | None = None,
    test_rows: int | None = None,
) -> Dataset:
    """CIFAR-100, 50,000 + 10,000 colour photographs of 32 x 32 pixels in 100 classes.

    The original files are in ``cifar-100-python``; Parquet tables need the column
    ``fine_label``. Everything else is as for ``cifar10``.
    """
    images = _ColourImages(
        name="cifar100",
        credit="CIFAR-100 (A. Krizhevsky, V. Nair and G. Hinton, 2009)",
        loader="CIFAR100",
        folder="cifar-100-python",
        digests=_CIFAR100_MD5,
        classes=100,
        label="fine_label",
    )
    return _load_colour_images(images, root, download, rows, test_rows)


@datasets.register("svhn")
def svhn(
    *,
    root: str | Path | None = None,
    download: bool = False,
    rows: int | None = None,
    test_rows: int | None = None,
) -> Dataset:
    """SVHN, 73,257 + 26,032 colour photographs of house-number digits, 32 x 32 pixels.

    The original files are ``train_32x32.mat`` and ``test_32x32.mat``. The label is the
    digit, so their class 10 becomes 0. Everything else is as for ``cifar10``.
    """
    images = _ColourImages(
        name="svhn",
        credit="SVHN (Y. Netzer and others, 2011)",
        loader="SVHN",
        folder="",
        digests=_SVHN_MD5,
    )
    return _load_colour_images(images, root, download, rows, test_rows)


def _load_idx_files(
    name: str, loader: str, credit: str, root: str | Path | None, download: bool
) -> Dataset:
    """Load a dataset in MNIST's format; ``loader`` names torchvision's class."""
    validate.of_type(bool, download=download)
    bases, raw = search_folders(root, name), Path(loader, "raw")
    whole = (b for b in bases if all((b / raw / file).is_file() for file in _FILES))
    found = next(whole, None)
    if found is None and not download:
        raise MissingDataError(
            f"{name}: the files {', '.join(_FILES)} must be uncompressed (gunzip) and "
            "together in one of the "
            f"folders {', '.join(_shown(base / raw) for base in bases)}, got none that "
            f"has them all; set DFL_UNLEARN_DATA to the folder above {name}/{raw} or "
            f"{raw}, pass root, or allow the download with download=True"
        )
    folder = (found or _download_folder(name, root)) / raw
    if found is None:
        _download_idx_files(name, loader, folder)
    parts = []
    with _explained(f"{name}: {_shown(folder)} must hold the original uncompressed"):
        for images, labels in (_FILES[:2], _FILES[2:]):
            x, y = _read_idx(folder / images, 3), _read_idx(folder / labels, 1)
            if len(x) != len(y):
                raise ValueError(f"{images} has {len(x)} rows, {labels} has {len(y)}")
            parts.append(TensorBatch(x, y.to(torch.int64)))
    train, test = parts
    return Dataset(train=train, test=test, num_classes=10, name=name, source=credit)


def _read_idx(path: Path, ndim: int) -> Tensor:
    """Read an IDX file of unsigned bytes; raise ``ValueError`` if it is damaged."""
    magic, start = bytes([0, 0, 8, ndim]), 4 + 4 * ndim
    content = np.fromfile(path, dtype=np.uint8)
    header = content[:start].tobytes()
    if len(header) < start:
        raise ValueError(f"{path.name} ends within its header of {start} bytes")
    if header[:4] != magic:
        raise ValueError(
            f"{path.name} starts with {header[:4].hex()} instead of {magic.hex()}"
        )
    shape = struct.unpack(f">{ndim}I", header[4:])
    if not 0 < math.prod(shape) == len(content) - start:
        raise ValueError(
            f"{path.name} has {len(content) - start} values for the shape {shape}"
        )
    return torch.from_numpy(content[start:].reshape(shape))


def _download_idx_files(name: str, loader: str, folder: Path) -> None:
    """Fetch each file from the first mirror that has it; torchvision checks digests."""
    published = getattr(_import_torchvision_datasets(), loader)
    from torchvision.datasets.utils import download_and_extract_archive

    with _explained_download(name, folder):
        for file, digest in published.resources:
            for mirror in published.mirrors:
                try:
                    download_and_extract_archive(
                        mirror + file, str(folder), filename=file, md5=digest
                    )
                    break
                except OSError, RuntimeError:
                    if mirror == published.mirrors[-1]:
                        raise


def _load_colour_images(
    images: _ColourImages,
    root: str | Path | None,
    download: bool,
    rows: int | None,
    test_rows: int | None,
) -> Dataset:
    """Load the original files or Parquet tables, from the first folder with either."""
    validate.of_type(bool, download=download)
    name, bases = images.name, search_folders(root, images.name)
    for base in bases:
        if all((base / images.folder / file).is_file() for file in images.digests):
            return _read_original_files(images, base).subset(rows, test_rows)
        tables = find_train_and_test_files([base], "train-*.parquet", "test-*.parquet")
        # Tables directly in a shared folder may belong to another dataset.
        named = base.name == name or (root and base == Path(root).expanduser())
        if tables is not None and named:
            return _read_tables(images, tables, rows, test_rows)
    if download:
        target = _download_folder(name, root)
        _download(images, target)
        return _read_original_files(images, target).subset(rows, test_rows)
    files = ", ".join(images.digests)
    files = f"{images.folder} (with {files})" if images.folder else files
    raise MissingDataError(
        f"{name}: {files}, or train-*.parquet and test-*.parquet, must be in one of "
        f"the folders {', '.join(map(_shown, bases))}, got none that has them all; set "
        f"DFL_UNLEARN_DATA to the folder above {name}, pass root, or allow the "
        "download with download=True"
    )


def _read_original_files(images: _ColourImages, base: Path) -> Dataset:
    """Read the original files after verifying their digests."""
    folder, mat = base / images.folder, images.loader == "SVHN"
    needed = f"{images.name}: {_shown(folder)} must hold the original"
    for name, digest in images.digests.items():
        with _explained(needed), (folder / name).open("rb") as file:
            got = hashlib.file_digest(
                file, lambda: hashlib.md5(usedforsecurity=False)
            ).hexdigest()
        if got != digest:
            risk = "" if mat else "a pickle file, which can run code, and is "
            raise UnsafeFormatError(
                f"{images.name}: {_shown(folder / name)} must have the published MD5 "
                f"{digest}, got {got}; it is {risk}not opened: replace it with the "
                "original"
            )
    loader, parts = _verified_dataset_class(images), []
    with _explained(needed):
        for split in ("train", "test"):
            read = loader(str(base), split if mat else split == "train")
            pixels = torch.from_numpy(read.data)
            pixels = pixels if mat else pixels.permute(0, 3, 1, 2)
            labels = torch.tensor(read.labels if mat else read.targets)
            parts.append(TensorBatch(pixels.contiguous(), labels))
    return _colour_dataset(images, parts[0], parts[1], "original files")


def _read_tables(
    images: _ColourImages,
    tables: tuple[list[Path], list[Path]],
    rows: int | None,
    test_rows: int | None,
) -> Dataset:
    """Read Parquet tables, checking the image shape."""
    known: dict[str, Any] = {"num_classes": images.classes, "label": images.label}
    train = read_images(tables[0], part="train", rows=rows, argument="rows", **known)
    test = read_images(
        tables[1], part="test", rows=test_rows, argument="test_rows", **known
    )
    for paths, table in zip(tables, (train, test), strict=True):
        shape = tuple(table.batch.inputs.shape[1:])
        if shape != (3, 32, 32):
            raise DataError(
                f"{_shown(paths[0])}: images of {images.name} must have the shape (3, "
                f"32, 32), got {shape}; read other tables with image-parquet"
            )
    words = f"Parquet tables of images ({describe_encodings(train, test)})"
    dataset = _colour_dataset(images, train.batch, test.batch, words)
    return replace(dataset, records=train.records(images.name, len(test.batch)))


def _colour_dataset(
    images: _ColourImages, train: TensorBatch, test: TensorBatch, files: str
) -> Dataset:
    return Dataset(
        train=train,
        test=test,
        num_classes=images.classes,
        name=images.name,
        source=f"{images.credit}, {files}",
    )


def _download(images: _ColourImages, target: Path) -> None:
    """Fetch the original files, whose digests torchvision checks."""
    loader = _verified_dataset_class(images)
    from torchvision.datasets.utils import download_and_extract_archive, download_url

    with _explained_download(images.name, target):
        if images.loader == "SVHN":
            for url, name, digest in loader.split_list.values():
                download_url(url, str(target), filename=name, md5=digest)
        else:
            download_and_extract_archive(
                loader.url, str(target), filename=loader.filename, md5=loader.tgz_md5
            )


def _download_folder(name: str, root: str | Path | None) -> Path:
    return Path(root).expanduser() if root else cache_folder() / name


def _explained_download(name: str, target: Path) -> AbstractContextManager[None]:
    return _explained(
        f"{name}: the archive must download completely to {_shown(target)}, with all",
        remedy="try again, or copy the files there",
    )


@contextmanager
def _explained(
    needed: str, remedy: str = "replace them with fresh copies"
) -> Iterator[None]:
    """Turn the errors of a reader into ``<needed> files, got ...``."""
    try:
        yield
    except (
        OSError,
        RuntimeError,
        TypeError,
        LookupError,
        ValueError,
        AssertionError,
    ) as error:
        raise InputFileError(
            f"{needed} files, got {type(error).__name__}: {_shown(error)[:200]}; "
            f"{remedy}"
        ) from error


def _shown(value: object) -> str:
    return validate.strip_control_chars(str(value))


def _import_torchvision_datasets() -> Any:
    """Import ``torchvision.datasets``, with a clear error if that fails."""
    if find_spec("torchvision") is None:
        import_library("torchvision", "reading this dataset")
    try:
        from torchvision import datasets as found
    except (ImportError, OSError, RuntimeError, AttributeError) as error:
        raise TorchvisionBuildError(
            "torchvision: its compiled part must match the installed torch "
            f"{torch.__version__}, got {type(error).__name__}: "
            f"{validate.strip_control_chars(str(error))[:200]}; install the matching "
            "pair of torch and torchvision from the same package index"
        ) from error
    return found


def _require_private_name(original: type, name: str) -> None:
    """Raise if overriding ``name`` would no longer keep torchvision from unpickling."""
    if not hasattr(original, name):
        raise DependencyError(
            f"torchvision: must have {original.__name__}.{name}, which is replaced to "
            "skip unverified pickle files, got a version without it; pip install "
            "'torchvision<0.30'"
        )


def _verified_dataset_class(images: _ColourImages) -> Any:
    """Return torchvision's class, using our digests and no class names."""
    original: Any = getattr(_import_torchvision_datasets(), images.loader)
    files = list(images.digests.items())

    class Verified(original):  # type: ignore[misc]
        def _load_meta(self) -> None:
            """Skip the file of class names, which is another pickle."""

    if images.loader == "SVHN":
        Verified.split_list = {
            split: [original.split_list[split][0], *file]
            for split, file in zip(("train", "test"), files, strict=True)
        }
    else:
        _require_private_name(original, "_load_meta")
        Verified.train_list, Verified.test_list = files[:-1], files[-1:]
    return Verified
