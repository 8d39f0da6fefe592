"""Lookup of the records and the class that a forget request names."""

import numbers
import re
import unicodedata
from collections.abc import Iterable, Sequence, Set
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.integer_text import as_integer
from dfl_unlearn._core.roster import Roster
from dfl_unlearn._core.wording import counted, first_few
from dfl_unlearn.data.labels import Value, is_erased
from dfl_unlearn.data.peer_data import REMOVED, PeerData
from dfl_unlearn.data.source_records import Index, Texts, id_key, id_text, id_values
from dfl_unlearn.errors import DflUnlearnError, InvalidForgetSetError, UnknownPeerError

Mask = NDArray[np.bool_]

_USE_GRAPH = "to forget nodes, use ForgetRequest.graph(nodes=[...], by='name')"


def validated_ids(ids: Any) -> tuple[str, ...]:
    """Return ids as texts, in the order given; distinct unless they may be a mask."""
    texts = []
    for value in id_values(ids):
        if (text := id_text(value)) is None:
            raise InvalidForgetSetError(
                f"ids: must be texts or exact integers, got {validate.safe_repr(value)}"
                "; list the ids or positions, e.g. numpy.flatnonzero(mask) for a mask"
            )
        texts.append(text)
    if not texts:
        raise InvalidForgetSetError(
            "ids: must name at least one record, got none; there is nothing to forget"
        )
    if _may_be_mask(texts):  # only the data can tell; see ``_mask_warning``
        return tuple(texts)
    return tuple(sorted(set(texts)) if isinstance(ids, Set) else dict.fromkeys(texts))


def validated_label(label: Any) -> Value:
    """Return a label as a string or an integer, which is how classes hold them."""
    label = label.item() if getattr(label, "ndim", 1) == 0 else label
    if isinstance(label, str):
        return str(label)
    if isinstance(label, numbers.Integral) or (
        isinstance(label, float) and label.is_integer()
    ):
        return int(label)
    raise InvalidForgetSetError(
        f"label: must be a string or an integer, got {validate.safe_repr(label)}; give "
        "one class as it appears in the labels"
    )


def class_with_label(data: PeerData, label: Value) -> int:
    """Return the index of the class with a label; 3 and "3" are the same label."""
    if not data.num_classes or data.label_columns:
        raise InvalidForgetSetError(
            "label: must be left out for a regression or several labels per sample, "
            f"got {validate.safe_repr(label)}; name the samples with "
            "ForgetRequest.records"
        )
    classes: Sequence[Value] = data.classes or range(data.num_classes)
    normalized = unicodedata.normalize("NFC", str(label)).strip()
    spellings: list[Value] = [label, str(label), normalized]
    if isinstance(label, str):
        truth = {"false": 0, "true": 1}.get(label.casefold())
        number = as_integer(label) if truth is None else truth
        spellings += [] if number is None else [number]
    for spelling in spellings:
        if spelling in classes and not is_erased(spelling):
            return classes.index(spelling)
    raise InvalidForgetSetError(
        f"label: must be one of {validate.safe_repr(tuple(classes[:20]))}"
        f"{' and others' * (len(classes) > 20)}, got {validate.safe_repr(label)}; give "
        "the class as it appears in the labels"
    )


def locate_records(data: PeerData, ids: Sequence[str]) -> tuple[Mask, Index]:
    """Return the mask of the records' training samples, and their ``test_items``.

    Raises:
        InvalidForgetSetError: If an id is unknown or already forgotten, or the run uses
            none of the records.
    """
    (train, test), known = _keys(data), _known_keys(data, ids)
    keys = known.values()
    tested = data.test_owners != REMOVED
    tested[tested] = ~data.forgotten_tests
    used, held = {*train.tolist(), *test.tolist()}, {*train[data.keep].tolist()}
    held |= {*test[tested].tolist()}
    if gone := [x for x in ids if known[x] in used and known[x] not in held]:
        raise InvalidForgetSetError(
            f"ids: must be records that are still there, got {_quoted(gone)}, which "
            "an earlier request has forgotten; leave them out"
        )
    unused = [x for x in ids if known[x] not in used]
    if unused and (reason := _untraced_samples(data)):
        raise InvalidForgetSetError(
            f"ids: must be rows that can be traced, got {_quoted(unused)}, which may "
            f"be among {reason}; find them in data.origin, or leave them out"
        )
    if len(unused) == len(ids):
        raise InvalidForgetSetError(
            f"ids: must name a record that the run uses, got {_quoted(unused)}, which "
            "no peer trains or tests on; there is nothing to unlearn"
        )
    return _among(train, keys) & data.keep, np.flatnonzero(_among(test, keys) & tested)


def class_index(
    data: PeerData, given: Value, argument: str, error: type[DflUnlearnError]
) -> int:
    """Return the index of a class; an integer is a label if the labels are integers."""
    if not data.num_classes:
        raise error(
            f"{argument}: must be left out for a regression, which has no classes, got "
            f"{validate.safe_repr(given)}; choose samples instead"
        )
    labels = tuple(data.classes or range(data.num_classes))
    roster = Roster(tuple(map(str, labels)), is_anonymous=data.classes is None)
    with suppress(UnknownPeerError):
        return roster.index(given)
    allowed = f"in 0..{len(labels) - 1}"
    if isinstance(given, str) or roster.has_integer_names:
        more = " and others" * (len(labels) > 20)
        allowed = f"one of the labels {validate.safe_repr(labels[:20])}{more}"
    raise error(
        f"{argument}: must be {allowed}, got {validate.safe_repr(given)}; give the "
        "class as it appears in the labels"
    )


def record_warnings(data: PeerData, ids: Sequence[str]) -> tuple[str, ...]:
    """Return what the user may not expect of a request for records; no id is named."""
    records = data.source_records
    known, (train, test) = _known_keys(data, ids), _keys(data)
    warnings = [text] if (text := _mask_warning(data, ids)) else []
    if unused := len(set(known.values()) - {*train.tolist(), *test.tolist()}):
        warnings.append(
            f"no peer trains or tests on {unused:,} of the "
            f"{counted(len(known), 'record')} named"
        )
    if data.node_owner is not None:
        counts = "records counts the training nodes peer by peer, and keeps their edges"
        return (*warnings, f"{counts} and features; {_USE_GRAPH}")
    if records.ids is None:
        return (*warnings, records.caveat) if records.caveat else tuple(warnings)
    named = set(map(_loosely, ids))
    others = set(train[data.keep].tolist()).difference(known.values())
    if similar := sum(_loosely(other) in named for other in others):
        warnings.append(
            f"not forgotten: {counted(similar, 'other id')} differing from a named one "
            "only in case, spaces or leading zeros"
        )
    return tuple(warnings)


def describe_held_out(items: Sequence[int], data: PeerData) -> str:
    """Name the records of some test samples, and say what becomes of them."""
    records, tests = data.source_records, list(items)
    named = (
        describe_rows(records.test_origin[tests], data)
        if records.test_ids is None
        else describe_ids(records.test_ids[tests])
    )
    count = counted(len(tests), "test sample")
    return f"{named}; no peer trained on {count}, which erase removes"


def describe_ids(ids: Iterable[str]) -> str:
    """Name the first few distinct ids, e.g. ``ids 'A', 'B'``."""
    distinct = list(dict.fromkeys(ids))
    return f"id{'s' * (len(distinct) > 1)} {first_few(distinct, quoted=True)}"


def describe_rows(origin: Iterable[int], data: PeerData) -> str:
    """Name the first few positions, e.g. ``rows 3, 7 of the table, counted from 0``."""
    rows, records = np.unique(list(origin)), data.source_records
    joined = ", and samples that joined" if rows[-1] >= records.rows else ""
    return (
        f"row{'s' * (len(rows) > 1)} {first_few(rows.tolist())} of {records.name}"
        f"{joined}, counted from 0"
    )


def _keys(data: PeerData) -> tuple[Index | Texts, Index | Texts]:
    """Return the id or else the position of each training and each test sample."""
    records, ids = data.source_records, data.ids
    if ids is None:
        return data.origin, records.test_origin
    unnamed = np.full(len(records.test_origin), "", object)
    return ids, unnamed if records.test_ids is None else records.test_ids


def _may_be_mask(ids: Sequence[str]) -> bool:
    return len(ids) > 2 and all(as_integer(text) in (0, 1) for text in ids)


def _mask_warning(data: PeerData, ids: Sequence[str]) -> str:
    """Reject a mask of zeros and ones; return a warning if it may be a list of ids."""
    if not _may_be_mask(ids):
        return ""
    # A slice of an id column repeats an id once for each of the record's rows.
    source_ids = data.source_records.ids
    named = set(map(id_key, ids))
    rows = 2 if source_ids is None else sum(id_key(x) in named for x in source_ids)
    remedy = "for a mask, pass " + (
        "numpy.flatnonzero(mask)" if source_ids is None else "ids[mask == 1]"
    )
    if len(ids) > 2 * rows:
        raise InvalidForgetSetError(
            f"ids: must list records, got {len(ids):,} zeros and ones, which look like "
            f"a mask; {remedy}, and otherwise name each record once"
        )
    return f"repeated numbers name one record each; {remedy}" if len(ids) > rows else ""


def _known_keys(data: PeerData, ids: Sequence[str]) -> dict[str, Any]:
    """Return the value among ``_keys`` of each id; reject those not in the source."""
    _mask_warning(data, ids)
    records = data.source_records
    if records.ids is not None:
        listed = {*records.ids.tolist(), *_keys(data)[1].tolist()}
        known = {x: x for x in ids}
        if others := set(ids) - listed:  # a file may have 7.0 for 7
            spelled = {id_key(x): x for x in sorted(listed)}
            known |= {x: spelled.get(id_key(x), x) for x in others}
        if unknown := [x for x in ids if known[x] not in listed]:
            raise InvalidForgetSetError(_unknown_ids_message(unknown, listed, data))
        return known
    if records.ambiguous:
        raise InvalidForgetSetError(
            f"ids: must be positions in one source, got {_quoted(ids)} for peers whose "
            "samples were selected from several datasets; give each peer a "
            "torch.utils.data.Subset of the same dataset object, train with "
            "from_datasets(..., ids=...), or use ForgetRequest.samples"
        )
    rows = max(records.rows, int(data.origin.max()) + 1)
    positions = {x: as_integer(x) for x in ids}
    if unknown := [x for x, k in positions.items() if k is None or not 0 <= k < rows]:
        if data.node_owner is not None:
            raise InvalidForgetSetError(
                f"ids: must be positions among the training nodes, got "
                f"{_quoted(unknown)}; {_USE_GRAPH}"
            )
        raise InvalidForgetSetError(
            f"ids: must be positions in {records.name}, from 0 to {rows - 1}, got "
            f"{_quoted(unknown)}; to name records by a column, train with "
            "from_table(..., id=...) or from_tensors(..., ids=...)"
        )
    return positions


def _unknown_ids_message(unknown: list[str], listed: set[str], data: PeerData) -> str:
    column = data.source_records.id_column
    remedy = "correct them, or leave out those that are already forgotten"
    if near := sorted(x for x in listed if x and _loosely(x) == _loosely(unknown[0])):
        remedy = f"did you mean {validate.safe_repr(near[0])}?"
    elif unknown == [column]:
        remedy = "remove the header from the list"
    source = (
        "data.ids" if column is None else f"the column {validate.safe_repr(column)}"
    )
    return (
        f"ids: must be values of {source}, got the unknown {_quoted(unknown)}; {remedy}"
    )


def _untraced_samples(data: PeerData) -> str:
    """Name the samples that may come from the source without a known position."""
    if data.ids is not None:
        return ""
    if (data.keep & (data.origin >= data.source_records.rows)).any():
        return "the samples of a peer that joined"
    apart = data.own_tests is not None and (data.test_owners < 0).all()
    return "the peers' own test sets" if apart else ""


def check_text_is_anonymous(ids: Sequence[str], **texts: str) -> None:
    """Reject an id in the texts that certificates and the ledger keep for good."""
    for name, text in texts.items():
        for each in (x for x in (*ids, *map(id_key, ids)) if x in text):
            whole = re.search(rf"(?<![^\W_]){re.escape(each)}(?![^\W_])", text)
            if whole and (not each.isdecimal() or len(each) > 3 or each == text):
                raise InvalidForgetSetError(
                    f"{name}: must not contain a record's id, got "
                    f"{validate.safe_repr(text)}; erase keeps this text: use a ticket "
                    "number instead"
                )


def _among(keys: Index | Texts, wanted: Iterable[Any]) -> Mask:
    named = set(wanted)
    return np.array([key in named for key in keys.tolist()], np.bool_)


def _loosely(text: str) -> str:
    plain = "".join(unicodedata.normalize("NFKC", id_key(text)).split()).casefold()
    return plain.removesuffix(".0").lstrip("0")


def _quoted(ids: Sequence[str]) -> str:
    return first_few(ids, quoted=True)
