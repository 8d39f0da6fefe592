"""The certificates of several cases, and which of these cases a statement is about."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations, islice

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.accounting.certificate import Certificate
from dfl_unlearn.reporting.results.combined_guarantee import CombinedGuarantee
from dfl_unlearn.reporting.results.comparison_rows import Row

Place = tuple[str, ...]
"""The words for a case's setting, seed and request; () if there is only one case."""
_MOST_NAMES = 4


@dataclass(frozen=True)
class CertificateCases:
    """Certificates with their places; a case without a certificate has None.

    ``span`` is as in ``CombinedGuarantee``.
    """

    cases: Sequence[tuple[Place, Certificate | None]]
    span: str = ""

    @classmethod
    def of_rows(cls, rows: Sequence[tuple[str, Row]]) -> CertificateCases:
        """Return the cases of rows, given the name of each row's setting."""
        cases = [case for setting, row in rows for case in _cases(setting, row)]
        attempts = [attempt for _, row in rows for attempt in row.attempts]
        return cls(cases, CombinedGuarantee.of(attempts).span)

    @property
    def places(self) -> list[Place]:
        """The places of all cases."""
        return [place for place, _ in self.cases]

    @property
    def certificates(self) -> list[Certificate]:
        """The certificates that there are."""
        return [certificate for _, certificate in self.cases if certificate]

    def lines(
        self, read: Callable[[Certificate], Iterable[str]], most: int
    ) -> list[str]:
        """Return the lines that ``read`` finds, each as ``named`` gives it.

        Several cases give at most ``most`` lines, and then the number of the others.
        """
        found = grouped((x, at) for at, own in self.cases if own for x in read(own))
        most = most if len(self.cases) > 1 else len(found)
        lines = [self.named(*each) for each in islice(found.items(), most)]
        if len(found) > most:
            lines.append(f"{len(found) - most:,} more are omitted.")
        return lines

    def named(self, line: str, places: Iterable[Place]) -> str:
        """Return a line, followed by its cases unless these are all."""
        names = self.names(places)
        return f"{line} [{names}]" if names else line

    def names(self, places: Iterable[Place]) -> str:
        """Name cases by the fewest parts of a place that tell them from the others."""
        own = dict.fromkeys(places)
        others = set(self.places).difference(own)
        if not others:
            return ""
        every = range(len(min(own)))
        for parts in (x for size in every for x in combinations(every, size + 1)):
            kept = dict.fromkeys(tuple(place[k] for k in parts) for place in own)
            if not any(tuple(place[k] for k in parts) in kept for place in others):
                break
        names = [", ".join(filter(None, x)) for x in islice(kept, _MOST_NAMES)]
        more = len(kept) - len(names)
        return "; ".join(names) + f"; and {more:,} more" * bool(more)


def _cases(setting: str, row: Row) -> Iterator[tuple[Place, Certificate | None]]:
    for trial in row.trials:
        if trial.attempt is not None:
            for request, certificate in trial.attempt.by_request.items():
                yield (setting, f"seed {trial.seed}", f"request {request}"), certificate
