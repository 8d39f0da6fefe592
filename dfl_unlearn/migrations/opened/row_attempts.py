"""The attempt of each metric row, in the cases of versions that did not store it."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any


def places_by_order(
    rows: Sequence[Mapping[str, Any]], attempts: Sequence[tuple[str, str]]
) -> Iterator[int | None]:
    """Yield each row's place among attempts, given by label and request; None if none.

    A case wrote its rows in the order of its attempts. If several attempts share a
    label and a request, the k-th row of a quantity belongs to the k-th of them.

    Raises:
        ValueError: If a quantity has more rows than there are such attempts.
    """
    seen = Counter[tuple[Any, ...]]()
    for row in rows:
        whose = row["protocol"], row["request"]
        places = [k for k, attempt in enumerate(attempts) if attempt == whose]
        quantity = *whose, row["world"], row["metric"], row["set"], row["peer"]
        seen[quantity] += 1
        if seen[quantity] > max(1, len(places)):
            raise ValueError(
                f"{seen[quantity]} rows of {whose[0]} on {whose[1]} for "
                f"{len(places)} attempts"
            )
        yield places[seen[quantity] - 1] if places else None
