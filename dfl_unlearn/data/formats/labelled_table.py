"""Datasets from tables with a label column and an optional peer column."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import fields, replace
from functools import partial
from numbers import Integral
from pathlib import Path
from typing import Any, Literal

from dfl_unlearn._core import validate
from dfl_unlearn.data.datasets import Dataset, datasets, with_split_seed
from dfl_unlearn.data.formats.column_names_and_types import folded
from dfl_unlearn.data.formats.dataframes import (
    ColumnRoles,
    dataset_from_dataframes,
    table_problems,
)
from dfl_unlearn.data.formats.one_hot_and_column_statistics import validated_categories
from dfl_unlearn.data.formats.parquet_table import read_parquet
from dfl_unlearn.data.labels import (
    are_names,
    inferred_task_assumption,
    targets_could_be_classes,
)
from dfl_unlearn.data.reading_rules import TableRule
from dfl_unlearn.data.target_units import original_targets
from dfl_unlearn.errors import DataError, InvalidArgumentError, UnsupportedFormatError

_CSV = (".csv", ".tsv", ".txt", ".data", ".tab")


@datasets.register("table")
def table(
    *,
    file: str | Path,
    label: str | tuple[str, ...],
    peer: str | None = None,
    id: str | None = None,
    test: str | Path | None = None,
    features: tuple[str, ...] | None = None,
    one_hot: bool | tuple[str, ...] = False,
    missing: Literal["refuse", "drop", "impute"] = "refuse",
    statistics: Literal["test", "train", "none"]
    | dict[str, tuple[float, float]] = "test",
    num_classes: int | None = None,
    classes: tuple[str | int, ...] | None = None,
    test_share: float = 0.2,
    decimal: str | None = None,
    feature_bound: float | None = None,
    text: str | None = None,
    date: str | None = None,
    categories: dict[str, tuple[str | int, ...]] | None = None,
    split: Literal["by_id", "random", "stratified"] | None = None,
    split_seed: int | None = None,
    header: Literal["checked", "widest"] = "checked",
    _rules: tuple[TableRule, ...] = (),
) -> Dataset:
    """A custom CSV or Parquet table with a named label column.

    Args:
        file: The table. A CSV file may use any separator and decimal mark; without a
            header, its columns are numbered from 0. A folder is a partitioned Parquet
            table.
        label: Label column. Strings and integers are classes; other numbers are
            regression targets. Several columns give several targets per row.
        peer: Column with the owner of each row; each peer then gets its own rows.
        id: Column that names each row's record, for ``ForgetRequest.records``. It is
            read as text and is no input. Rows with one id are held out together.
        test: A second table, which no peer trains on.
        features: Input columns; None selects all other columns, and rejects one that
            only numbers the rows.
        one_hot: String columns to one-hot encode; True selects all of them, but
            rejects a column of many different dates.
        missing: Whether rows with an empty cell raise an error or are dropped.
            ``impute`` gives a feature its mean under ``statistics``, or no category,
            and drops only rows that lack another cell.
        statistics: The means and deviations that standardize the numeric columns:
            those of the ``test`` set, public numbers as ``{column: (mean,
            deviation)}``, those of the ``train`` set, which only retraining can
            forget, or ``none``. Nothing is estimated from fewer than 5 rows.
            Unless gaps are imputed, a table of about unit scale stays as it is, and
            so does one with a ``feature_bound``. A regression's targets are treated
            likewise, but scores keep the table's units. The targets stay as they are
            for a model that needs them so: one with its own metric, with a loss of more
            than the residual, or with outputs of a limited range or a large scale.
        num_classes: Number of classes, or 0 for regression; None infers it.
        classes: The labels in class order; None sorts them.
        test_share: Without ``test``, the fraction in [0, 1) to hold out. With ``id`` it
            is a fraction of the records. The split is deterministic.
        decimal: Decimal mark of a CSV file, ``.`` or ``,``; None infers it.
        feature_bound: Public bound on the absolute value of every feature, or None.
        text: Column of documents to use as inputs instead of ``features``. They require
            ``PeerData.with_features``.
        date: Column with each row's creation date, e.g. ``2025-03-31``; not an input.
        categories: Columns to one-hot encode, with their public values in the order of
            the inputs. Unlike ``one_hot``, they leave certificates unconditional. Any
            other value is treated as ``missing`` treats an empty cell.
        split: With ``by_id``, only the seed and a record's id decide whether it is
            held out, with probability ``test_share``, and which peer gets it if there
            is no peer column. Deleting a row then moves no other record. ``random``
            holds out that share of each peer, or of the table, by position. Without a
            peer column, ``stratified`` holds it out of each class, which makes
            guarantees conditional. None is ``by_id`` if there is an ``id``, and else
            ``random``; ``PeerData.from_table`` lists the exceptions.
        split_seed: The seed of ``by_id``; None is the seed of the partition.
        header: How a CSV file's header is found. ``widest`` takes the widest row with
            the columns' names and leaves out all above it. ``checked`` passes over a
            row of data, and refuses to leave one out.

    Returns:
        The dataset; inputs ``(R, F)`` float32, or documents as bytes.
    """
    columns = ColumnRoles(
        label=label,
        peer=peer,
        features=features,
        one_hot=one_hot,
        text=text,
        date=date,
        id=id,
    )
    validate.of_type((str, Path), file=file)
    return _build(
        file,
        test,
        columns,
        decimal=decimal,
        missing=missing,
        statistics=statistics,
        num_classes=num_classes,
        classes=classes,
        test_share=test_share,
        feature_bound=feature_bound,
        _rules=_rules,
        categories=categories,
        split=split,
        split_seed=split_seed,
        header=header,
        source=f"the file {validate.strip_control_chars(Path(file).name)}",
    )


def load_table_dataset(
    table: Any, label: Any, *, peer: Any, test: Any, seed: int = 0, **options: Any
) -> tuple[Dataset, dict[str, Any] | None]:
    """Build a dataset from DataFrames or paths; see ``table`` for the options.

    Returns:
        The dataset and the options that rebuild it, or None for in-memory tables.
    """
    given = {"label": label, "peer": peer, **options}
    roles = {
        role.name: _column_names(role.name, given.pop(role.name))
        for role in fields(ColumnRoles)
        if role.name in given and role.name != "categories"
    }
    if given.get("categories") is not None:
        given["categories"] = validated_categories(given["categories"])
    name = datasets.built_in_name("table")
    if not all(isinstance(x, str | Path) for x in (table, test) if x is not None):
        sizes = given.pop("rows", None), given.pop("test_rows", None)
        seeded = with_split_seed(name, roles | given, seed)
        given = {key: x for key, x in seeded.items() if key not in roles}
        return _build(table, test, ColumnRoles(**roles), **given).subset(*sizes), None
    known = {"file": _absolute_path(table), "test": test and _absolute_path(test)}
    known = {key: x for key, x in (known | roles | given).items() if x is not None}
    dataset = datasets.build(name, **with_split_seed(name, known, seed))
    if isinstance(known.get("statistics"), Mapping) and dataset.preprocessing:
        known["statistics"] = dataset.preprocessing.statistics  # as plain numbers
    return dataset, known


def _column_names(role: str, given: Any) -> Any:
    """Return the name of a column, or a list of them, as strings."""
    if isinstance(given, bool | None) and role != "label":
        return given
    if isinstance(given, str | Integral):
        return str(given)
    if role in ("label", "features", "one_hot") and isinstance(given, Iterable):
        names = [str(name) for name in given]
        if role != "label" or 0 < len(names) == len(set(names)):
            return names
    raise InvalidArgumentError(
        f"{role}: must name columns of the table, got {validate.safe_repr(given)}; "
        "give a column's name or number, not its values"
    )


def _build(
    table: Any,
    test: Any,
    columns: ColumnRoles,
    *,
    decimal: str | None = None,
    categories: Any = None,
    header: str = "checked",
    **options: Any,
) -> Dataset:
    """Read the tables that are paths, and convert both into a dataset."""
    validate.one_of(("checked", "widest"), header=header)
    if categories is not None:
        columns = replace(columns, categories=validated_categories(categories))
    keys = "classes", "_rules"
    how = {key: options[key] for key in keys if key in options}
    train, test = (
        read_table(each, columns, decimal=decimal, test=k > 0, header=header, **how)
        if isinstance(each, str | Path)
        else each
        for k, each in enumerate((table, test))
    )
    try:
        dataset = dataset_from_dataframes(train, test, columns, **options)
    except DataError as error:
        problems = dict.fromkeys([str(error), *table_problems(train, columns, options)])
        error.args = (". Also: ".join(problems),)
        raise
    return _noting_task_from_spelling(dataset, table)


def _noting_task_from_spelling(dataset: Dataset, table: Any) -> Dataset:
    """Add an assumption if a CSV file is a regression only by a label such as 2.0."""
    spelled = (
        isinstance(table, str | Path)
        and Path(table).suffix.lower() in _CSV
        and dataset.labels_counted
        and not dataset.num_classes
        and targets_could_be_classes(original_targets(dataset, dataset.train.labels))
        and targets_could_be_classes(original_targets(dataset, dataset.test.labels))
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
    classes: Sequence[Any] | None = None,
    header: str = "checked",
    _rules: Sequence[TableRule] = (),
) -> Any:
    """Read a CSV or Parquet table into a DataFrame indexed by line or row number."""
    validate.of_type((str, Path), file=path)
    path = Path(path).expanduser()
    kind = path.suffix.lower()
    coded = [] if isinstance(columns.one_hot, bool) else _listed(columns.one_hot)
    coded += columns.categories
    texts = [*_listed(columns.peer), *_listed(columns.text), *_listed(columns.date)]
    texts += _listed(columns.id)
    if kind in (".parquet", ".pq") or path.is_dir():
        named = [*texts, *coded, *columns.labels, *_listed(columns.features)]
        return read_parquet(path, texts=texts, named=named, rules=_rules)
    if kind not in _CSV:
        raise UnsupportedFormatError(
            f"{validate.safe_path(path)}: must be a CSV or Parquet "
            f"table, got {validate.safe_repr(kind)}; save it as CSV (UTF-8), or read "
            "it with pandas and give the table to PeerData.from_table"
        )
    from dfl_unlearn.data.formats.csv_table import read_csv

    needed = [*columns.labels, *_listed(columns.features), *_listed(columns.text)]
    needed += [] if test else [*_listed(columns.peer), *_listed(columns.id)]
    read = partial(read_csv, path, columns=needed, decimal=decimal, rules=_rules)
    if "guessed-types" in _rules:
        return read()
    others = columns.features is None and columns.text is None
    read = partial(read, others=others, header=header)
    if classes is not None and are_names(classes):
        frame = read(texts=[*texts, *coded, *columns.labels])
        label = [x for x in frame if folded(x) == folded(columns.labels[0])]
        if frame[label].isin(list(classes)).any(axis=None):  # else they name 0..C-1
            return frame
    return read(texts=[*texts, *coded])


def _listed(names: str | Sequence[str] | None) -> list[str]:
    return [names] if isinstance(names, str) else list(names or ())
