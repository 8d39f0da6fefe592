"""Short verbal summary of a sweep, limited to what its seeds support."""

from collections import Counter
from collections.abc import Sequence

from dfl_unlearn._core.stats import round_up
from dfl_unlearn.reporting.html.sweeps.influence_vs_spectral_gap import (
    describe_correlations,
)
from dfl_unlearn.reporting.html.sweeps.markers_and_menus import (
    format_accuracy_or_error,
    format_over_seeds,
    percent,
)
from dfl_unlearn.reporting.html.text_formatting import SCOPES
from dfl_unlearn.reporting.results.figure_data.curve_helpers import format_seeds
from dfl_unlearn.reporting.results.figure_data.sweep_axis_labels import chooses_protocol
from dfl_unlearn.reporting.results.figure_data.sweep_data import (
    UTILITY,
    CombinedGuarantee,
    SeedStatistics,
    SweepLines,
)
from dfl_unlearn.reporting.results.figure_data.sweep_influence_vs_spectral_gap import (
    GapPanel,
)
from dfl_unlearn.reporting.results.figure_data.sweep_privacy_utility import PrivacyPanel

# A setting, and the protocols that guarantee the same epsilon there.
_Rivals = tuple[PrivacyPanel, dict[str, tuple[CombinedGuarantee, SeedStatistics]]]


def describe_progress(sweep: SweepLines) -> str:
    """Describe how many cases are complete, failed, started and not started."""
    cases = sweep.view.cases
    counts: Counter[str] = Counter(case.status for case in cases)
    if counts["done"] == len(cases):
        return f"All {len(cases)} cases are complete."
    others = [
        f"{counts[status]} {words}"
        for status, words in (
            ("failed", "failed"),
            ("partial", "started"),
            ("missing", "not started"),
        )
        if counts[status]
    ]
    return f"{counts['done']} of {len(cases)} cases are complete, {', '.join(others)}."


def describe_result(
    sweep: SweepLines, panels: Sequence[PrivacyPanel], networks: Sequence[GapPanel]
) -> tuple[str, ...]:
    """Summarize the sweep's result in a few sentences.

    The first sentence is about epsilon only if ``panels`` are given, which is when it
    was swept. A protocol is called better only if it leads in every setting by more
    than the sum of both standard deviations over seeds.
    """
    accuracies = [
        panel
        for panel in panels
        if panel.metric == "test-accuracy" and not panel.is_over_training
    ]
    said = _describe_privacy(accuracies) or (_describe_what_varied(sweep),)
    return tuple(text for text in (*said, describe_correlations(networks)) if text)


def epsilon_was_swept(sweep: SweepLines, panels: Sequence[PrivacyPanel]) -> bool:
    """Return whether a setting of a protocol or of training changed its epsilon."""
    other = ("topology", "data", "model", "forget")
    own = [k for k, axis in enumerate(sweep.axes) if not axis.startswith(other)]
    found: dict[object, set[float]] = {}
    for panel in panels:
        for line in (line for curve in panel.curves for line in curve.lines):
            place, protocol, request = line.group
            rest = tuple(value for k, value in enumerate(place) if k not in own)
            if epsilon := line.claim.plottable_epsilon:
                found.setdefault((protocol, request, rest), set()).add(epsilon)
    return any(len(epsilons) > 1 for epsilons in found.values())


def _describe_privacy(panels: Sequence[PrivacyPanel]) -> tuple[str, ...]:
    shared = _most_common_epsilon(panels)
    if shared:
        return _describe_ranking(*shared)
    claimed = [
        (panel, *point)
        for panel in panels
        for point in _points_with_positive_epsilon(panel)
    ]
    if not claimed:
        return ()
    panel, protocol, epsilon, claim, value = min(claimed, key=lambda c: c[2])
    setting = f"with {panel.name}, " if panel.name else ""
    return (
        f"At the smallest guaranteed epsilon, ε = {round_up(epsilon):g}, "
        f"{setting}{protocol} {_reaches_phrase(claim)} {format_over_seeds(value)} "
        f"test accuracy{_retrained_suffix(panel, protocol)}.",
    )


def _points_with_positive_epsilon(
    panel: PrivacyPanel,
) -> list[tuple[str, float, CombinedGuarantee, SeedStatistics]]:
    """Return (protocol, epsilon, guarantee, accuracy) for guarantees with ε > 0."""
    return [
        (name, line.claim.epsilon, line.claim, line.worlds["after"])
        for name, lines in panel.lines_by_protocol.items()
        for line in lines
        if line.claim.holds and line.claim.epsilon
    ]


def _most_common_epsilon(
    panels: Sequence[PrivacyPanel],
) -> tuple[float, list[_Rivals]] | None:
    """Find the smallest epsilon that most protocols share, with their results."""
    found: dict[float, list[_Rivals]] = {}
    for panel in panels:
        at: dict[float, dict[str, tuple[CombinedGuarantee, SeedStatistics]]] = {}
        for name, epsilon, claim, value in _points_with_positive_epsilon(panel):
            if claim.status != "exact":  # values that print alike compare equal
                at.setdefault(round_up(epsilon, 3), {})[name] = (claim, value)
        for epsilon, protocols in at.items():
            if len(protocols) > 1:
                found.setdefault(epsilon, []).append((panel, protocols))
    if not found:
        return None
    most = max(sum(len(p) for _, p in compared) for compared in found.values())
    epsilon = min(
        e for e, compared in found.items() if sum(len(p) for _, p in compared) == most
    )
    return epsilon, found[epsilon]


def _describe_ranking(epsilon: float, compared: Sequence[_Rivals]) -> tuple[str, ...]:
    best = [
        max(protocols, key=lambda p, of=protocols: of[p][1].mean)  # type: ignore[misc]
        for _, protocols in compared
    ]
    clear = [
        all(
            _clearly_differ(protocols[name][1], value)
            for other, (_, value) in protocols.items()
            if other != name
        )
        for name, (_, protocols) in zip(best, compared, strict=True)
    ]
    panel, protocols = compared[0]
    winner = best[0]
    claim, value = protocols[winner]
    everywhere = len(set(best)) == 1
    others = ", ".join(
        f"{name} {percent(v.mean)}"
        for name, (_, v) in protocols.items()
        if name != winner
    )
    where = f" with {panel.name}" if panel.name else ""
    text = (
        f"At ε = {epsilon:g}{where}, {winner} {_reaches_phrase(claim)} "
        f"{format_over_seeds(value)} test accuracy; "
        f"{others}{_retrained_suffix(panel, winner)}."
    )
    settings = len(compared)
    among = "" if settings == 1 else f" in each of {settings} settings"
    if any(v.spread is None for _, of in compared for _, v in of.values()):
        verdict = (
            "Some values come from a single seed, so their variation is unknown and "
            "no protocol is called better."
        )
    elif everywhere and all(clear):
        verdict = (
            f"{winner} is the most accurate protocol with a guarantee{among}, by more "
            "than the sum of the standard deviations over seeds."
        )
    elif everywhere:
        close = "" if settings == 1 else f" in {clear.count(False)} of them"
        verdict = (
            f"{winner} is ahead{among}, but{close} not by more than the standard "
            "deviations over seeds, so no protocol is called better."
        )
    else:
        counts = ", ".join(
            f"{name} in {count}" for name, count in Counter(best).items()
        )
        verdict = f"The best protocol depends on the setting: {counts} of {settings}."
    return text, verdict, _different_observers_warning(compared)


def _different_observers_warning(compared: Sequence[_Rivals]) -> str:
    """Return a warning if the guarantees hold against different observers."""
    names: dict[str, dict[str, None]] = {}
    for _, protocols in compared:
        for name, (claim, _) in protocols.items():
            for scope in claim.scopes:
                names.setdefault(scope, {})[name] = None
    if len(names) < 2:
        return ""
    words = "; ".join(f"{SCOPES[s]} ({', '.join(of)})" for s, of in names.items())
    return f"Their guarantees hold against different observers: {words}."


def _clearly_differ(one: SeedStatistics, other: SeedStatistics) -> bool:
    if one.spread is None or other.spread is None:
        return False
    return abs(one.mean - other.mean) > one.spread + other.spread


def _reaches_phrase(claim: CombinedGuarantee) -> str:
    words = {"certified_conditional": " (certified under assumptions)"}
    return f"reaches{words.get(claim.status, '')}"


def _retrained_suffix(panel: PrivacyPanel, protocol: str) -> str:
    for line in panel.lines_by_protocol[protocol]:
        if "reference" in line.worlds:
            return f" (retrained: {percent(line.worlds['reference'].mean)})"
    return ""


def _describe_what_varied(sweep: SweepLines) -> str:
    """Name the methods and the varied settings, and the range of their results."""
    if not sweep.lines:
        return "There is no result to report yet."
    varied = {}
    for k, axis in enumerate(sweep.axes):
        values = [*dict.fromkeys(sweep.short_value(k, p) for p in sweep.places)]
        if values[1:] and not chooses_protocol(axis):
            some = values if len(values) <= 4 else [*values[:2], "…", values[-1]]
            varied[k] = f"{sweep.axis_names[k]} ({', '.join(some)})"
    methods = [*dict.fromkeys(line.group[1] for line in sweep.lines if line.after)]
    who = f"{len(methods)} methods" if methods[1:] else "".join(methods) or "Training"
    text = f"{who}{' across ' if varied else ''}{' and '.join(varied.values())}"
    measured = next(filter(None, map(sweep.lines_for_metric, UTILITY)), ())
    scores = [(line.after, line) for line in measured if line.after]
    if not scores:
        return f"{text}."
    ends = []
    scores.sort(key=lambda score: score[0].mean)
    for value, line in (scores[0], scores[-1]):
        place, protocol, _ = line.group
        names = [protocol] if methods[1:] else []
        names += [
            f"{sweep.axis_names[k]} = {sweep.short_value(k, place)}" for k in varied
        ]
        ends.append((format_accuracy_or_error(value.mean, line.unit), ", ".join(names)))
    (low, lowest), (high, highest) = ends
    span = (
        f"is {low}"
        if low == high
        else f"ranges from {low} ({lowest}) to {high} ({highest})".replace(" ()", "")
    )
    seeds = format_seeds(value.count for value, _ in scores)
    score = line.metric.replace("-", " ").replace("mse", "MSE")
    if not line.group[2]:
        return f"{text[:1].upper()}{text[1:]}, with {seeds}: {score} {span}."
    return f"{text}, with {seeds}: {score} after unlearning {span}."
