"""Conversion of DataFrames with label, feature and peer columns into datasets."""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.datasets import Dataset, held_out, held_out_by_record
from dfl_unlearn.data.formats.column_names_and_types import (
    EMPTY_ROWS,
    cell_text,
    describe_row,
    folded,
    is_unnamed,
    with_numeric_types,
    with_string_names,
)
from dfl_unlearn.data.formats.document_bytes_and_dates import (
    earliest_date,
    texts_to_padded_bytes,
)
from dfl_unlearn.data.formats.one_hot_and_column_statistics import (
    fit_statistics,
    plan_inputs,
    with_declared_categories,
)
from dfl_unlearn.data.formats.table_records import (
    category_checksums,
    record_numbers,
    row_ids,
    table_records,
)
from dfl_unlearn.data.formats.tensor_conversion import as_labels, frame_to_tensor
from dfl_unlearn.data.labels import (
    LabelEncoding,
    encode_labels,
    natural_sort_key,
    reject_regression_like_labels,
    warn_similar_names,
)
from dfl_unlearn.data.reading_rules import TableRule
from dfl_unlearn.data.sample_checksums import (
    combined,
    of_labels,
    of_numbers,
    of_texts,
    uniform_by_id,
)
from dfl_unlearn.data.source_records import Index, fingerprinted_id
from dfl_unlearn.data.table_preprocessing import (
    LEAST_ROWS,
    Statistics,
    TablePreprocessing,
)
from dfl_unlearn.errors import DataError, DflUnlearnError, InvalidArgumentError

_LOG = logging.getLogger(__name__)

_FEW = 20  # in shorter tables, a column may be consecutive by chance
_TERMS = 5  # fewer numbers may add up to the last by chance


@dataclass(frozen=True, kw_only=True)
class ColumnRoles:
    """The roles of a table's columns.

    Attributes:
        label: The labels, or several targets.
        peer: The owner of each row; None leaves the assignment to a partition.
        features: The inputs; None takes all others.
        one_hot: String columns to one-hot encode; True selects all of them.
        text: Documents to use as inputs instead of ``features``.
        date: The creation date of each row.
        id: The record that each row belongs to.
        categories: The declared values of further columns to one-hot encode.
    """

    label: str | Sequence[str]
    peer: str | None = None
    features: Sequence[str] | None = None
    one_hot: bool | Sequence[str] = False
    text: str | None = None
    date: str | None = None
    id: str | None = None
    categories: Mapping[str, Sequence[str]] = field(default_factory=dict)

    @property
    def labels(self) -> list[str]:
        """The label columns."""
        return [self.label] if isinstance(self.label, str) else list(self.label)


def dataset_from_dataframes(
    train: Any,
    test: Any,
    columns: ColumnRoles,
    *,
    missing: Literal["refuse", "drop", "impute"] = "refuse",
    statistics: str | Statistics = "test",
    num_classes: int | None = None,
    classes: Sequence[Any] | None = None,
    test_share: float = 0.2,
    feature_bound: float | None = None,
    _rules: Sequence[TableRule] = (),
    name: str = "table",
    source: str = "a table",
    split: str | None = None,
    split_seed: int | None = None,
) -> Dataset:
    """Convert DataFrames into a dataset; see the dataset ``table`` for the options.

    If ``test`` is None, a test set is held out from ``train``. If there is a peer
    column, the dataset records the owner of each sample.
    """
    validate.one_of(("refuse", "drop", "impute"), missing=missing)
    validate.number(test_share=test_share, at_least=0, below=1)
    split_seed = _validated_split_seed(split, split_seed, columns)
    frames, filled = {}, {}
    frames["the table"], filled["the table"] = _normalize_frame(
        train, "the table", columns.id
    )
    if test is not None:
        frames["test"], filled["test"] = _normalize_frame(test, "test", columns.id)
    takes_all = columns.features is None and columns.text is None
    columns, features = _resolve_columns(
        frames["the table"], columns, by_id=split_seed is not None
    )
    if takes_all and "row-number-features" not in _rules:
        _reject_row_numbers(frames["the table"], features)
    ids, complete = [], []
    for place, frame in frames.items():
        ids.append(row_ids(place, frame, columns.id, filled[place]))
        declared = with_declared_categories(
            place, frame, columns.categories, refuse=missing == "refuse"
        )
        frames[place], rows = _select_complete_rows(
            declared, columns, features, missing, place
        )
        complete.append(filled[place][rows])
    guesses = "guessed-types" in _rules
    if not guesses:
        chosen = () if isinstance(columns.one_hot, bool) else columns.one_hot
        plain = [] if columns.text else [x for x in features if x not in chosen]
        frames = {
            place: with_numeric_types(frame, [*plain, *columns.labels])
            for place, frame in frames.items()
        }
        for part in frames.items():
            _reject_totals_and_infinities(part, [*plain, *columns.labels])
    labels, known = _encode_label_columns(frames, columns, num_classes, classes)
    owners, names = _row_owners(frames, columns.peer)
    parts_of_rows = [
        [of_labels(each, known.values)]
        + ([] if named is None else [of_texts(map(fingerprinted_id, named[rows]))])
        + ([] if owner is None else [of_texts([*(names or ()), ""])[owner]])
        for each, named, rows, owner in zip(labels, ids, complete, owners, strict=True)
    ]
    gone, by_labels = None, False
    if test is None:
        strata = owners[0]
        if strata is None:
            by_labels = (
                split == "stratified" and known.count > 0 and labels[0].ndim == 1
            )
            strata = labels[0].numpy() if by_labels else np.zeros(len(labels[0]), int)
        if ids[0] is None:
            gone = held_out(strata, name, test_share)
        else:
            named = ids[0][complete[0]]
            gone = held_out_by_record(strata, record_numbers(named), name, test_share)
            if split_seed is not None:
                by_id = uniform_by_id(named, split_seed, "test") < test_share
                if split == "by_id" or _leaves_enough_rows(by_id, gone, strata):
                    gone = by_id
                else:
                    split_seed = None
        owners = [o if o is None else o[rows] for o in owners for rows in (~gone, gone)]
    if not guesses:
        _warn_about_peers_without_tests(owners[1], names)

    def sides(parts: Sequence[Tensor]) -> list[Tensor]:
        if gone is None:
            return list(parts)
        return [parts[0][torch.from_numpy(rows)] for rows in (~gone, gone)]

    fitted = TablePreprocessing(statistics={}, source="none")
    condition, oldest, labels = None, None, sides(labels)
    if columns.text is None:
        meaning, condition = plan_inputs(
            [*frames.values()],
            features,
            columns.one_hot,
            dates="unchecked-cells" in _rules,
            categories=columns.categories,
        )
        encoded = dict.fromkeys(name for name, value in meaning if value is not None)
        fitted = replace(
            fitted,
            inputs=meaning,
            undeclared=tuple(x for x in encoded if x not in (columns.categories or ())),
            labels=tuple(columns.labels),
            impute=missing == "impute",
            centres_targets="centred-targets" in _rules,
        )
        parts = [fitted.encoded(place, frame) for place, frame in frames.items()]
        coded = [name for name in features if name not in fitted.numeric]
        cells = [
            [of_numbers(part[1].numpy()), *category_checksums(frame, coded)]
            for part, frame in zip(parts, frames.values(), strict=True)
        ]
        inputs, numbers = map(sides, zip(*parts, strict=True))
        trained, tested = map(TensorBatch, numbers, labels, strict=True)
        fitted = fit_statistics(
            replace(fitted, raw=(trained, tested)),
            "none" if guesses else statistics,
            bounded=feature_bound is not None,
        )
        batches = list(map(fitted.applied, inputs, (trained, tested), strict=True))
    else:
        texts = texts_to_padded_bytes(
            x for frame in frames.values() for x in frame[columns.text]
        )
        inputs = sides(texts.split([len(frame) for frame in frames.values()]))
        batches = list(map(TensorBatch, inputs, labels, strict=True))
        cells = [category_checksums(x, [columns.text]) for x in frames.values()]
    checksums = [combined(*a, *b) for a, b in zip(cells, parts_of_rows, strict=True)]
    if columns.date is not None:
        oldest = earliest_date(frames["the table"][columns.date], "date")
    return Dataset(
        train=batches[0],
        test=batches[1],
        num_classes=known.count,
        classes=known.values,
        labels_counted=known.found,
        name=name,
        source=source,
        feature_bound=feature_bound,
        condition=condition,
        owner=owners[0],
        test_owner=owners[1],
        peer_names=names,
        texts=columns.text is not None,
        oldest=oldest,
        held_out=gone,
        only_by_id=split == "by_id",
        preprocessing=None if guesses else fitted,
        records=table_records(
            train,
            filled["the table"],
            complete,
            gone,
            id_column=columns.id,
            ids=ids,
            checksums=checksums,
            other_roles=[*columns.labels, columns.peer, columns.date],
            split_seed=split_seed,
            by_labels=by_labels and test_share > 0,
        ),
    )


def table_problems(
    frame: Any, columns: ColumnRoles, options: Mapping[str, Any]
) -> list[str]:
    """Return the messages of all independent checks that a table fails."""
    place, missing, problems = "the table", options.get("missing", "refuse"), []
    try:
        frame, _ = _normalize_frame(frame, place, columns.id)
        columns, features = _resolve_columns(frame, columns, by_id=True)
    except DataError:
        return []  # nothing else can be checked
    complete = frame.dropna(subset=[*features, *columns.labels])
    if complete.empty:
        return []
    chosen = () if isinstance(columns.one_hot, bool) else columns.one_hot
    inputs, categories = [] if columns.text else features, columns.categories
    numeric = [*(x for x in inputs if x not in chosen), *columns.labels]
    complete = with_numeric_types(complete, numeric)
    encoded = complete if missing == "drop" else with_numeric_types(frame, numeric)
    classes = options.get("num_classes"), options.get("classes")
    checks: list[Callable[[], object]] = [
        lambda: with_declared_categories(
            place, frame, categories, refuse=missing == "refuse"
        ),
        lambda: (
            missing == "refuse"
            and _select_complete_rows(frame, columns, features, missing, place)
        ),
        lambda: _reject_totals_and_infinities((place, complete), numeric),
        lambda: _encode_label_columns({place: complete}, columns, *classes),
        lambda: (
            inputs
            and plan_inputs(
                [encoded], inputs, columns.one_hot, dates=False, categories=categories
            )
        ),
    ]
    for check in checks:
        try:
            check()
        except DflUnlearnError as error:
            problems.append(str(error))
    return problems


def _validated_split_seed(
    split: str | None, seed: int | None, columns: ColumnRoles
) -> int | None:
    """Return the seed of a split by id, or None for another split."""
    if split is None:
        split = "random" if columns.id is None else "by_id"
    validate.one_of(("by_id", "random", "stratified"), split=split)
    if seed is not None:
        validate.integer(split_seed=seed, at_least=0)
    if split != "by_id" and seed is not None:
        raise InvalidArgumentError(
            f"split_seed: must be left out for the {split} split, got {seed}; give "
            "split='by_id' and an id column"
        )
    if split == "by_id" and columns.id is None:
        raise InvalidArgumentError(
            "id: must name a column for split='by_id', got None; give the column that "
            "names each row's record"
        )
    return (seed or 0) if split == "by_id" else None


def _leaves_enough_rows(
    by_id: NDArray[np.bool_], at_random: NDArray[np.bool_], owner: NDArray[np.int64]
) -> bool:
    """Return whether a test mask gives statistics, and every owner a training row.

    A table that is too small for statistics under the random split never does, unless
    neither split holds out a row.
    """
    has_tests = min(by_id.sum(), at_random.sum()) >= LEAST_ROWS
    has_tests |= not (by_id | at_random).any()
    return bool(has_tests and np.isin(owner, owner[~by_id]).all())


def _reject_totals_and_infinities(part: tuple[str, Any], names: list[str]) -> None:
    """Reject an infinite number, and a last row that sums up the others."""
    numeric, totals = part[1][names].select_dtypes("number"), 0
    for name in numeric:
        values = numeric[name].to_numpy(np.float64, na_value=0.0)
        if (infinite := np.isinf(values)).any():
            raise DataError(
                f"{describe_row(part, int(infinite.argmax()))}: column "
                f"{validate.safe_repr(name)} must be finite, got "
                f"{values[infinite][0]}; correct the cell, or leave it empty"
            )
        if np.count_nonzero(values) > _TERMS:
            totals += bool(values[-1] and np.isclose(values[:-1].sum(), values[-1]))
    if totals >= max(2, numeric.shape[1] / 2):
        raise DataError(
            f"{describe_row(part, -1)}: must be a sample, got the totals of the rows "
            "above; delete this row"
        )


def _encode_label_columns(
    frames: Mapping[str, Any],
    columns: ColumnRoles,
    num_classes: int | None,
    classes: Sequence[Any] | None,
) -> tuple[list[Tensor], LabelEncoding]:
    """Return the labels of each table, and their classes."""
    first, *more = columns.labels
    labels, known = encode_labels(
        [
            _stacked(place, frame[columns.labels])
            if more
            else as_labels(place, frame[first])
            for place, frame in frames.items()
        ],
        num_classes=num_classes,
        classes=classes,
        record=lambda part, row: describe_row(list(frames.items())[part], row),
        trained=1,
    )
    if known.found and known.values is None:
        reject_regression_like_labels(
            f"label {validate.safe_repr(first)}", sum(map(len, labels)), known.count
        )
    return labels, known


def _stacked(place: str, labels: Any) -> Tensor:
    """Return several label columns ``(R, K)``, as integers unless one holds floats."""
    values = frame_to_tensor(place, labels)[0]
    return values if any(x.kind == "f" for x in labels.dtypes) else values.long()


def _warn_about_peers_without_tests(
    owner: NDArray[np.int64] | None, names: Sequence[str] | None
) -> None:
    if owner is None or names is None:
        return
    lacking = [names[k] for k in np.setdiff1d(np.arange(len(names)), owner).tolist()]
    if 0 < len(lacking) < len(names):
        _LOG.warning(
            "peers %s have no test rows of their own, so their own scores are NaN",
            validate.safe_repr(lacking),
        )


def _normalize_frame(
    frame: Any, place: str, id_column: str | None
) -> tuple[Any, Index]:
    """Return a DataFrame with string column names, and the positions of its rows.

    A saved index column is left out, unless it holds the ids.
    """
    frame = with_string_names(frame, place)
    empty = list(frame.attrs.get(EMPTY_ROWS, ()))
    positions = np.delete(np.arange(len(frame) + len(empty)), empty)
    first = frame.columns[0] if frame.shape[1] else ""
    if is_unnamed(first) and first != id_column and _is_index_column(frame[first]):
        _LOG.info("%s: the first column numbers the rows and is left out", place)
        frame = frame.drop(columns=first)
    return frame, positions


def _is_index_column(column: Any) -> bool:
    """Return whether a column holds consecutive numbers, like an index."""
    numbers = column.to_numpy()
    return numbers.dtype.kind in "iuf" and bool((np.diff(numbers) == 1).all())


def _reject_row_numbers(frame: Any, features: Sequence[str]) -> None:
    """Reject a feature from which a model could read the labels of a sorted table."""
    if len(frame) < _FEW:
        return
    for name in features:
        if _is_index_column(frame[name]) and frame[name].iloc[0] % 1 == 0:
            raise DataError(
                "features: must be stated if a column only numbers the rows, as "
                f"{validate.safe_repr(name)} does, got None; list the inputs with "
                "features=[...], or name the records by that column with "
                f"id={validate.safe_repr(name)}"
            )


def _resolve_columns(
    frame: Any, columns: ColumnRoles, *, by_id: bool
) -> tuple[ColumnRoles, list[str]]:
    """Match the column names to the table's; also return the feature names."""

    def found(name: str, argument: str) -> str:
        if name in frame.columns:
            return name
        near = [n for n in frame.columns if folded(n) == folded(name)]
        if len(near) == 1:
            return str(near[0])
        raise DataError(
            f"{argument}: must be a column of the table, got "
            f"{validate.safe_repr(name)} and the columns "
            f"{validate.safe_repr(list(frame.columns))}; name one of them"
        )

    labels = [found(name, "label") for name in columns.labels]
    peer = None if columns.peer is None else found(columns.peer, "peer")
    text = None if columns.text is None else found(columns.text, "text")
    date = None if columns.date is None else found(columns.date, "date")
    named = None if columns.id is None else found(columns.id, "id")
    if text is not None and (columns.features is not None or columns.one_hot):
        raise DataError(
            f"text: must be the only input, got {validate.safe_repr(text)} together "
            "with features or one_hot; leave these out"
        )
    chosen = columns.features if text is None else text
    if isinstance(chosen, str):
        chosen = [chosen]
    if chosen is None:
        others = peer, date, named
        names = [str(n) for n in frame.columns if n not in (*labels, *others)]
        if by_id:  # a saved index is no longer consecutive once a row is deleted
            names = [name for name in names if not is_unnamed(name)]
    else:
        names = [found(name, "features") for name in chosen]
    names = list(dict.fromkeys(names))
    if not names or set(labels) & set(names):
        raise DataError(
            "features: must be columns other than the label, got "
            f"{validate.safe_repr(names)}; name the inputs"
        )
    one_hot = columns.one_hot
    if not isinstance(one_hot, bool):
        one_hot = [one_hot] if isinstance(one_hot, str) else one_hot
        one_hot = [found(name, "one_hot") for name in one_hot]
    categories = {found(x, "categories"): v for x, v in columns.categories.items()}
    if unused := [x for x in categories if x not in names or x == text]:
        raise DataError(
            f"categories: must name feature columns, got {validate.safe_repr(unused)}"
            "; leave these out, and declare the labels with classes=[...]"
        )
    if named is not None and named == peer:
        raise DataError(
            f"id: must differ from peer, got {validate.safe_repr(named)} for both; a "
            "run keeps its peers' names even after erasure: leave id out and forget "
            "with ForgetRequest.whole_peer(name), or number the peers in a new column"
        )
    if named in (*labels, *names, *(() if isinstance(one_hot, bool) else one_hot)):
        raise DataError(
            f"id: must be neither a label nor an input, got {validate.safe_repr(named)}"
            "; remove it from label, features, one_hot and text"
        )
    known = ColumnRoles(
        label=labels,
        peer=peer,
        features=names,
        one_hot=one_hot,
        text=text,
        date=date,
        id=named,
        categories=categories,
    )
    return known, names


def _select_complete_rows(
    frame: Any, columns: ColumnRoles, inputs: list[str], missing: str, place: str
) -> tuple[Any, Index]:
    """Return the used columns and the positions of the rows without empty cells."""
    peer = [columns.peer] if columns.peer in frame.columns else []
    needed = [*inputs, *columns.labels, *peer]
    needed += [name for name in (columns.date, columns.id) if name in frame.columns]
    absent = [name for name in needed if name not in frame.columns]
    if absent:
        raise DataError(
            f"{place}: must have the column {validate.safe_repr(absent[0])}, got "
            f"{validate.safe_repr(list(frame.columns))}; use the same column names in "
            "both tables"
        )
    frame = frame[list(dict.fromkeys(needed))]
    empty = frame.isna()
    if missing == "impute" and columns.text is None:
        empty = empty.drop(columns=[name for name in inputs if name not in peer])
    rows = empty.any(axis=1).to_numpy()
    if rows.any() and missing == "refuse":
        row = int(np.argmax(rows))
        name = frame.columns[int(np.argmax(empty.iloc[row].to_numpy()))]
        raise DataError(
            f"{describe_row((place, frame), row)}: column {validate.safe_repr(name)} "
            f"is empty (so are cells in {int(rows.sum())} rows); fill it, exclude the "
            "column with features=[...], drop the rows with missing='drop', or fill "
            "features with their means by missing='impute'"
        )
    if rows.all():
        raise DataError(f"{place}: must have rows without empty cells, got none")
    if rows.any():
        _LOG.warning(
            "%s: %d rows with empty cells are left out, most for column %s",
            place,
            rows.sum(),
            validate.safe_repr(empty.sum().idxmax()),
        )
        for owners in (frame[name] for name in peer):
            lost = set(owners[rows].dropna()) - set(owners[~rows])
            if lost and place != "test":
                _LOG.warning(
                    "%s: peers %s lose all their rows and are left out; keep them with "
                    "missing='impute', or exclude the column with features=[...]",
                    place,
                    ", ".join(sorted(validate.safe_repr(cell_text(x)) for x in lost)),
                )
    return frame[~rows], np.flatnonzero(~rows)


def _row_owners(
    frames: Mapping[str, Any], peer: str | None
) -> tuple[list[NDArray[np.int64] | None], tuple[str, ...] | None]:
    """Return the owner of each row of each table, and the sorted peer names."""
    if peer is None:
        return [None] * len(frames), None
    held = [
        [cell_text(value) for value in frame[peer].tolist()] if peer in frame else None
        for frame in frames.values()
    ]
    assert held[0] is not None
    names = sorted(set(held[0]), key=natural_sort_key)
    warn_similar_names("peers", names)
    numbers = {name: number for number, name in enumerate(names)}
    owners: list[NDArray[np.int64] | None] = [
        None if each is None else np.array([numbers.get(n, -1) for n in each], np.int64)
        for each in held
    ]
    return owners, tuple(names)
