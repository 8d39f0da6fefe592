"""Datasets from tables with a label column and an optional peer column."""

from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

from dfl_unlearn._core import validate
from dfl_unlearn._core.run_size_limits import LOAD_BYTES
from dfl_unlearn.data.datasets import Dataset, datasets
from dfl_unlearn.data.formats.csv_table import read_csv
from dfl_unlearn.data.formats.dataframes import ColumnRoles, dataset_from_dataframes
from dfl_unlearn.data.labels import inferred_task_assumption, targets_could_be_classes
from dfl_unlearn.errors import (
    InputFileError,
    InputTooLargeError,
    UnsupportedFormatError,
)

_CSV = (".csv", ".tsv", ".txt", ".data", ".tab")


@datasets.register("table")
def table(
    *,
    file: str | Path,
    label: str,
    peer: str | None = None,
    test: str | Path | None = None,
    features: tuple[str, ...] | None = None,
    one_hot: bool | tuple[str, ...] = False,
    missing: Literal["refuse", "drop"] = "refuse",
    num_classes: int | None = None,
    classes: tuple[str, ...] | tuple[int, ...] | None = None,
    test_share: float = 0.2,
    decimal: str | None = None,
    feature_bound: float | None = None,
    text: str | None = None,
    date: str | None = None,
) -> Dataset:
    """A custom CSV or Parquet table with a named label column.

    Args:
        file: The table. A CSV file may use any separator and decimal mark.
        label: Label column. Strings and integers are classes; other numbers are
            regression targets.
        peer: Column with the owner of each row; each peer then gets its own rows.
        test: A second table, which no peer trains on.
        features: Input columns; None selects all other columns.
        one_hot: String columns to one-hot encode; True selects all of them.
        missing: Whether rows with an empty cell raise an error or are dropped.
        num_classes: Number of classes, or 0 for regression; None infers it.
        classes: The labels in class order; None sorts them.
        test_share: Without ``test``, the fraction in [0, 1) to hold out from each
            class, or from each peer if ``peer`` is given. The split is deterministic.
        decimal: Decimal mark of a CSV file, ``.`` or ``,``; None infers it.
        feature_bound: Public bound on the absolute value of every feature, or None.
        text: Column of documents to use as inputs instead of ``features``. They require
            ``PeerData.with_features``.
        date: Column with each row's creation date, e.g. ``2025-03-31``; not an input.

    Returns:
        The dataset; inputs ``(R, F)`` float32, or documents as bytes.
    """
    columns = ColumnRoles(
        label=label, peer=peer, features=features, one_hot=one_hot, text=text, date=date
    )
    dataset = dataset_from_dataframes(
        read_table(file, columns, decimal=decimal),
        None if test is None else read_table(test, columns, decimal=decimal, test=True),
        columns,
        missing=missing,
        num_classes=num_classes,
        classes=classes,
        test_share=test_share,
        feature_bound=feature_bound,
        name="table",
        source=f"the file {validate.strip_control_chars(Path(file).name)}",
    )
    return _noting_task_from_spelling(dataset, file)


def load_table_dataset(
    table: Any, label: str, *, peer: str | None, test: Any, **options: Any
) -> tuple[Dataset, dict[str, Any] | None]:
    """Build a dataset from DataFrames or paths; see ``table`` for the options.

    Returns:
        The dataset and the options that rebuild it, or None for in-memory tables.
    """
    paths = [isinstance(each, str | Path) for each in (table, test) if each is not None]
    if all(paths):
        fields = {
            "file": _absolute_path(table),
            "label": label,
            "peer": peer,
            "test": None if test is None else _absolute_path(test),
            **options,
        }
        fields = {key: value for key, value in fields.items() if value is not None}
        return datasets.build("table", **fields), fields
    columns = ColumnRoles(
        label=label,
        peer=peer,
        features=options.pop("features", None),
        one_hot=options.pop("one_hot", False),
        text=options.pop("text", None),
        date=options.pop("date", None),
    )
    decimal = options.pop("decimal", None)
    read = [
        read_table(each, columns, decimal=decimal, test=k > 0)
        if isinstance(each, str | Path)
        else each
        for k, each in enumerate((table, test))
    ]
    dataset = dataset_from_dataframes(read[0], read[1], columns, **options)
    return _noting_task_from_spelling(dataset, table), None


def _noting_task_from_spelling(dataset: Dataset, table: Any) -> Dataset:
    """Add an assumption if a CSV file is a regression only by a label such as 2.0."""
    spelled = (
        isinstance(table, str | Path)
        and Path(table).suffix.lower() in _CSV
        and dataset.labels_counted
        and not dataset.num_classes
        and targets_could_be_classes(dataset.train.labels)
        and targets_could_be_classes(dataset.test.labels)
    )
    if not spelled or dataset.condition is not None:  # already conditional
        return dataset
    return replace(dataset, condition=inferred_task_assumption(violated=False))


def _absolute_path(path: str | Path) -> str:
    return str(Path(path).expanduser().absolute())


def read_table(
    path: str | Path,
    columns: ColumnRoles,
    *,
    decimal: str | None = None,
    test: bool = False,
) -> Any:
    """Read a CSV or Parquet file into a DataFrame indexed by line or row number."""
    validate.of_type((str, Path), file=path)
    path = Path(path).expanduser()
    kind = path.suffix.lower()
    if kind in _CSV:
        needed = [columns.label, *(columns.features or ())]
        if columns.peer is not None and not test:
            needed.append(columns.peer)
        return read_csv(path, columns=needed, decimal=decimal)
    if kind in (".parquet", ".pq"):
        return _read_parquet(path)
    raise UnsupportedFormatError(
        f"{validate.strip_control_chars(str(path))}: must be a CSV or Parquet table, "
        f"got {validate.safe_repr(kind)}; save it as CSV (UTF-8), or read it with "
        "pandas and give the table to PeerData.from_table"
    )


def _read_parquet(path: Path) -> Any:
    """Read a Parquet file into a DataFrame after checking its size."""
    import pyarrow.parquet as pq

    where = validate.strip_control_chars(str(path))
    if not path.is_file():
        raise InputFileError(f"{where}: no such file")
    try:
        file = pq.ParquetFile(path)
        groups = range(file.metadata.num_row_groups)
        size = sum(file.metadata.row_group(k).total_byte_size for k in groups)
        if size <= LOAD_BYTES.most:
            return file.read().to_pandas()
    except Exception as error:  # pyarrow raises many types on damaged files
        raise InputFileError(
            f"{where}: must be an undamaged Parquet file, got {type(error).__name__}: "
            f"{validate.strip_control_chars(str(error))[:200]}; replace it with a "
            "fresh copy"
        ) from error
    raise InputTooLargeError(
        f"{where}: holds {size / 2**20:.4g} MB; limit "
        f"{LOAD_BYTES.most / 2**20:.4g} MB; take fewer rows or columns"
    )
