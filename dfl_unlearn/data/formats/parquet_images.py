"""Parquet tables of encoded images and integer labels, as used by public hubs.

Files are treated as untrusted. Sizes are checked before anything is allocated. Images
are decoded in small batches, and only if their size and mode match the first image.
Every error names the file, the row and a remedy.
"""

import io
import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.datasets import Dataset, datasets
from dfl_unlearn.data.formats.search_path_and_subsets import (
    random_subset_indices,
    search_folders,
)
from dfl_unlearn.data.labels import LabelEncoding, encode_subset_labels
from dfl_unlearn.data.source_records import SourceRecords
from dfl_unlearn.errors import (
    DataError,
    InputFileError,
    InputTooLargeError,
    InvalidArgumentError,
    MissingDataError,
)

_MAX_STORE = 2**32  # bytes of one part's pixels, and of a file's uncompressed columns
_MAX_GROUP = 2**30  # uncompressed bytes of one row group, which is read at once
_MAX_ROWS = 10**7
_MAX_ENCODED = 2**24  # bytes of one encoded image
_MAX_PIXELS = 2**24  # of one image: 4096 x 4096
_MAX_CLASSES = 10**5
# Rows read at a time. A 1 kB file can repeat one large value in every row, so the
# worst-case memory use is _BATCH * _MAX_ENCODED, half a GiB.
_BATCH = 32
_FORMATS = ("PNG", "JPEG")
_MODES = {"L": 1, "RGB": 3}  # number of channels


@dataclass(frozen=True, kw_only=True)
class ImageTable:
    """The decoded training or test part of a dataset.

    Attributes:
        batch: Images uint8, shape ``(R, H, W)`` or ``(R, 3, H, W)``; labels int64.
        classes: One more than the largest label of the full table, even for a subset.
        present: The distinct labels of the full table, ascending.
        formats: The image encodings found, e.g. ``("PNG",)``.
        origin: The position of each image in the full table.
        rows: The size of the full table.
    """

    batch: TensorBatch
    classes: int
    present: NDArray[np.int64]
    formats: tuple[str, ...]
    origin: NDArray[np.int64]
    rows: int

    def records(self, name: str, tests: int) -> SourceRecords:
        """Return the records of a dataset that trains on this table."""
        whole = SourceRecords.in_order(f"the training set of {name}", self.rows, tests)
        return whole.taking(self.origin, np.arange(tests))


@datasets.register("image-parquet")
def image_parquet(
    *,
    root: str | Path | None = None,
    train: str = "train*.parquet",
    test: str = "test*.parquet",
    image: str | None = None,
    label: str | None = None,
    num_classes: int | None = None,
    rows: int | None = None,
    test_rows: int | None = None,
    map_labels: bool = True,
) -> Dataset:
    """Tables of encoded images with integer labels, from local Parquet files.

    The files are searched for in ``root``, then in ``$DFL_UNLEARN_DATA``, then in the
    user's cache. The image column holds PNG or JPEG files, as binary values or as
    structs with a binary field ``bytes``. All images must have the same size and mode
    (grey or RGB).

    Args:
        root: Folder to search first.
        train: Glob pattern of the training table, relative to the folder. Matching
            files are read in name order.
        test: Glob pattern of the test table.
        image: Name of the image column; None selects the only column of that type.
        label: Name of the label column; None selects the only integer column.
        num_classes: Labels are 0 .. num_classes - 1; None counts up to the largest
            label of the training table.
        rows: Size of a deterministic subset of the training table; None takes all.
        test_rows: The same for the test table.
        map_labels: Whether to map labels such as 1..C, or 0 and 255, to 0..C-1.

    Returns:
        The dataset; inputs uint8, ``(R, H, W)`` for grey, ``(R, 3, H, W)`` for RGB.

    Raises:
        InvalidArgumentError: If a pattern points outside the folder.
        MissingDataError: If no folder holds both tables.
        DataError: If the two tables' images have different shapes.
    """
    validate.of_type(str, train=train, test=test)
    patterns = {"train": train, "test": test}
    for name, pattern in patterns.items():
        if not pattern or Path(pattern).is_absolute() or ".." in Path(pattern).parts:
            raise InvalidArgumentError(
                f"{name}: must be a file name below the folder, got "
                f"{validate.safe_repr(pattern)}; put the folder into root"
            )
    folders = search_folders(root)
    found = find_train_and_test_files(folders, train, test)
    if found is None:
        places = ", ".join(
            validate.strip_control_chars(str(folder)) for folder in folders
        )
        raise MissingDataError(
            f"image-parquet: files matching {validate.safe_repr(train)} and "
            f"{validate.safe_repr(test)} must be together in one of the folders "
            f"{places}, got none that has both; pass root, train and test, or set "
            "DFL_UNLEARN_DATA"
        )
    first = read_images(
        found[0],
        part="train",
        image=image,
        label=label,
        num_classes=num_classes,
        rows=rows,
        argument="rows",
    )
    classes = max(first.classes, 2) if num_classes is None else num_classes
    second = read_images(
        found[1],
        part="test",
        image=image,
        label=label,
        num_classes=classes,
        rows=test_rows,
        argument="test_rows",
    )
    shapes = [tuple(table.batch.inputs.shape[1:]) for table in (first, second)]
    if shapes[0] != shapes[1]:
        raise DataError(
            f"{validate.safe_path(found[1][0])}: images must have the shape "
            f"{shapes[0]} of the training table, got {shapes[1]}; convert one of the "
            "tables"
        )
    parts = [first.batch.labels, second.batch.labels]
    known = LabelEncoding(count=classes, found=num_classes is None)
    if map_labels and num_classes is None:
        parts, known = encode_subset_labels(parts, first.present)
    names = ", ".join(path.name for paths in found for path in paths)
    return Dataset(
        train=TensorBatch(first.batch.inputs, parts[0]),
        test=TensorBatch(second.batch.inputs, parts[1]),
        num_classes=known.count,
        classes=known.values,
        name="image-parquet",
        source=f"images ({describe_encodings(first, second)}) from "
        f"{validate.strip_control_chars(names)}",
        labels_counted=known.found,
        records=first.records("image-parquet", len(second.batch)),
    )


def describe_encodings(*tables: ImageTable) -> str:
    """Describe the image encodings of the tables, noting lossy ones."""
    formats = sorted({format for table in tables for format in table.formats})
    return " and ".join("JPEG, lossy" if f == "JPEG" else f for f in formats)


def find_train_and_test_files(
    folders: list[Path], train: str, test: str
) -> tuple[list[Path], list[Path]] | None:
    """Return the sorted files of both tables in the first folder with both, or None."""
    for folder in folders:
        parts = [
            sorted(path for path in folder.glob(pattern) if path.is_file())
            for pattern in (train, test)
        ]
        if all(parts):
            return parts[0], parts[1]
    return None


def read_images(
    paths: list[Path],
    *,
    part: str,
    image: str | None = None,
    label: str | None = None,
    num_classes: int | None = None,
    rows: int | None = None,
    argument: str = "rows",
) -> ImageTable:
    """Decode a table, which may span several files, keeping its row order.

    The options are those of ``image_parquet``.
    """
    if num_classes is not None:
        validate.integer(num_classes=num_classes, at_least=2, at_most=_MAX_CLASSES)
    validate.of_type(str, image=image or "", label=label or "")
    files = [_ParquetImageFile(path, image, label) for path in paths]
    labels = np.concatenate([file.labels(num_classes) for file in files])
    if not len(labels):
        raise DataError(
            f"{validate.safe_path(paths[0])}: must have rows, got none; take another "
            "table"
        )
    taken = random_subset_indices(len(labels), rows, argument=argument, part=part)
    store = _ImageBuffer(len(taken))
    begin = 0
    for file in files:
        end = begin + file.rows
        wanted = taken[(taken >= begin) & (taken < end)] - begin
        for row, data in file.images(wanted):
            store.add(data, f"{validate.safe_path(file.path)}: row {row}")
        begin = end
    inputs = store.images()
    return ImageTable(
        origin=taken,
        rows=len(labels),
        batch=TensorBatch(torch.from_numpy(inputs), torch.from_numpy(labels[taken])),
        classes=int(labels.max()) + 1,
        present=np.unique(labels),
        formats=tuple(sorted(store.formats)),
    )


class _ParquetImageFile:
    """A Parquet file with validated size and identified image and label columns."""

    def __init__(self, path: Path, image: str | None, label: str | None) -> None:
        import pyarrow.parquet as pq
        from pyarrow.types import is_integer

        self.path = path
        self.name = validate.safe_path(path)
        try:
            self._file = pq.ParquetFile(
                path,
                thrift_string_size_limit=2**24,
                thrift_container_size_limit=2**20,
                page_checksum_verification=True,
            )
            meta, self._schema = self._file.metadata, self._file.schema_arrow
            groups = [
                meta.row_group(k).total_byte_size for k in range(meta.num_row_groups)
            ]
        except Exception as error:  # pyarrow raises many types on damaged files
            raise self._corruption_error(error) from error
        self.rows: int = meta.num_rows
        for what, got, limit in (
            ("rows", self.rows, _MAX_ROWS),
            ("bytes in a row group", max(groups, default=0), _MAX_GROUP),
            ("bytes in total", sum(groups), _MAX_STORE),
        ):
            if not 0 <= got <= limit:
                raise InputTooLargeError(
                    f"{self.name}: must have 0..{limit} {what} uncompressed, got "
                    f"{got}; split the table or write smaller row groups"
                )
        self._image = self._find_column(
            "image", image, _is_image_column_type, "encoded images"
        )
        self._label = self._find_column("label", label, is_integer, "integer labels")

    def labels(self, num_classes: int | None) -> NDArray[np.int64]:
        """Return all labels after validating them, shape ``(rows,)``."""
        import pyarrow as pa
        import pyarrow.compute as pc

        try:
            column = self._file.read(columns=[self._label]).column(self._label)
        except Exception as error:
            raise self._corruption_error(error) from error
        if len(column) != self.rows:
            raise self._corruption_error(
                ValueError(f"{len(column)} of {self.rows} labels")
            )
        top = _MAX_CLASSES if num_classes is None else num_classes
        if column.null_count:
            row = pc.index(pc.is_null(column), True).as_py()
            got = "null"
        else:
            bad = pc.or_(
                pc.less(column, pa.scalar(0, column.type)),
                pc.greater_equal(
                    column.cast(pa.uint64(), safe=False), pa.scalar(top, pa.uint64())
                ),
            )
            row = pc.index(bad, True).as_py()
            got = str(column[row].as_py()) if row >= 0 else ""
        if row >= 0:
            remedy = (
                f"the largest supported label is {_MAX_CLASSES - 1}"
                if num_classes is None
                else "count the classes from 0, or set num_classes"
            )
            raise DataError(
                f"{self.name}: row {row}: {self._label} must be in 0..{top - 1}, got "
                f"{got}; {remedy}"
            )
        values: NDArray[np.int64] = column.cast(pa.int64()).to_numpy()
        return values

    def images(self, wanted: NDArray[np.int64]) -> Iterator[tuple[int, bytes]]:
        """Yield the index and encoded image of each row in ``wanted`` (ascending)."""
        import pyarrow as pa

        begin = 0
        batches = self._file.iter_batches(_BATCH, columns=[self._image])
        while len(wanted):
            try:
                batch = next(batches, None)
            except Exception as error:
                raise self._corruption_error(error) from error
            if batch is None:
                raise self._corruption_error(ValueError(f"no row {int(wanted[0])}"))
            column = batch.column(0)
            end = begin + len(column)
            here, wanted = wanted[wanted < end], wanted[wanted >= end]
            for row in here.tolist():
                value = column[row - begin]
                if value.is_valid and pa.types.is_struct(column.type):
                    value = value["bytes"]
                if not value.is_valid:
                    raise DataError(
                        f"{self.name}: row {row}: {self._image} must hold the bytes "
                        "of an image, got null; drop the row, or embed the images "
                        "that the table only refers to"
                    )
                yield row, value.as_buffer().to_pybytes()
            begin = end

    def _find_column(
        self, argument: str, name: str | None, fits: Any, what: str
    ) -> str:
        """Return the requested column, or else the only one of a suitable type."""
        columns = [(field.name, field.type) for field in self._schema]
        shown = validate.safe_repr([f"{n}: {t}" for n, t in columns])
        if len({n for n, _ in columns}) < len(columns):
            raise DataError(
                f"{self.name}: columns must have different names, got {shown}; "
                "rename them"
            )
        fitting: list[str] = [n for n, t in columns if fits(t)]
        if name is None and len(fitting) == 1:
            return fitting[0]
        if name is not None and name in fitting:
            return name
        needed = f"a column of {what}" if name else f"exactly one column of {what}"
        raise DataError(
            f"{self.name}: {argument}={validate.safe_repr(name)} needs {needed}, got "
            f"the columns {shown}; name the right one with {argument}=..."
        )

    def _corruption_error(self, error: Exception) -> InputFileError:
        return InputFileError(
            f"{self.name}: must be an undamaged Parquet file, got "
            f"{type(error).__name__}: "
            f"{validate.strip_control_chars(str(error))[:200]}; replace it with a "
            "fresh copy"
        )


class _ImageBuffer:
    """Decodes images into one array, whose shape is set by the first image."""

    def __init__(self, rows: int) -> None:
        self.formats: set[str] = set()
        self._rows = rows
        self._filled = 0
        self._first: tuple[str, tuple[int, int]] | None = None
        self._pixels = np.empty((0, 0, 0, 0), dtype=np.uint8)

    def images(self) -> NDArray[np.uint8]:
        """Return the images, ``(R, H, W)`` or ``(R, C, H, W)``."""
        assert self._filled == self._rows
        return self._pixels[:, 0] if self._pixels.shape[1] == 1 else self._pixels

    def add(self, data: bytes, where: str) -> None:
        """Decode one image after validating its header."""
        from PIL import Image, UnidentifiedImageError

        if len(data) > _MAX_ENCODED:
            raise InputTooLargeError(
                f"{where}: an encoded image must have at most {_MAX_ENCODED} bytes, "
                f"got {len(data)}; make it smaller"
            )
        # Pillow warns about large images and rejects huge ones; reject both here.
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            try:
                with Image.open(io.BytesIO(data), formats=_FORMATS) as picture:
                    self._check_header(picture, where)
                    self.formats.add(str(picture.format))
                    pixels = np.asarray(picture, dtype=np.uint8)
            except DataError, InputTooLargeError:
                raise
            except UnidentifiedImageError as error:
                raise DataError(
                    f"{where}: must be an undamaged PNG or JPEG image, got "
                    f"{len(data)} other bytes; replace or drop the row"
                ) from error
            except (Image.DecompressionBombError, Image.DecompressionBombWarning) as e:
                raise InputTooLargeError(
                    f"{where}: an image must have at most {_MAX_PIXELS} pixels, got "
                    f"{validate.strip_control_chars(str(e))[:200]}; make it smaller"
                ) from e
            except Exception as error:  # decoders raise many types on bad data
                raise DataError(
                    f"{where}: must be an undamaged PNG or JPEG image, got "
                    f"{type(error).__name__}: "
                    f"{validate.strip_control_chars(str(error))[:200]}; replace or "
                    "drop the row"
                ) from error
        if pixels.ndim == 2:
            pixels = pixels[..., None]
        self._pixels[self._filled] = pixels.transpose(2, 0, 1)
        self._filled += 1

    def _check_header(self, picture: Any, where: str) -> None:
        """Compare an image header with the first one, which allocates the array."""
        width, height = picture.size
        if getattr(picture, "is_animated", False):
            raise DataError(f"{where}: must be one image, got an animation; drop it")
        if picture.mode not in _MODES:
            raise DataError(
                f"{where}: mode must be L (grey) or RGB, got {picture.mode}; convert "
                "the images with Pillow's Image.convert"
            )
        if self._first is None:
            channels = _MODES[picture.mode]
            size = self._rows * channels * width * height
            for what, got, limit in (
                ("pixels in an image", width * height, _MAX_PIXELS),
                ("bytes of pixels in total", size, _MAX_STORE),
            ):
                if got > limit:
                    raise InputTooLargeError(
                        f"{where}: must have at most {limit} {what}, got {got} "
                        f"({self._rows} rows of {width} x {height}); make the images "
                        "smaller or take fewer rows"
                    )
            self._first = picture.mode, picture.size
            self._pixels = np.empty((self._rows, channels, height, width), np.uint8)
        elif self._first != (picture.mode, picture.size):
            mode, (w, h) = self._first
            raise DataError(
                f"{where}: must be {w} x {h} pixels of mode {mode} like the first "
                f"image, got {width} x {height} of mode {picture.mode}; convert all "
                "images to one size and mode"
            )


def _is_image_column_type(kind: Any) -> bool:
    """Return whether a column type can hold encoded images."""
    import pyarrow as pa

    if pa.types.is_struct(kind):
        fields = {kind.field(k).name: kind.field(k).type for k in range(len(kind))}
        return "bytes" in fields and _is_image_column_type(fields["bytes"])
    return bool(pa.types.is_binary(kind) or pa.types.is_large_binary(kind))
