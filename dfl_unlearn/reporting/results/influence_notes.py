"""What tables and figures say about the influence that they show."""

from collections.abc import Iterable

from dfl_unlearn.tracing.reach_time_summary import UNRECORDED, describe_modes

_BETWEEN = " + "


def joined_modes(modes: Iterable[str]) -> str:
    """Return the cell of ``influence-mode`` for the modes, or cells, behind a mean."""
    distinct = {mode for cell in modes for mode in cell.split(_BETWEEN) if mode}
    return _BETWEEN.join(sorted(distinct))


def is_mixed(cell: str) -> bool:
    """Return whether a cell of ``influence-mode`` names several modes."""
    return _BETWEEN in cell


def mode_words(modes: Iterable[str]) -> str:
    """Return ``describe_modes`` for cells of ``influence-mode``."""
    return describe_modes(joined_modes(modes).split(_BETWEEN))


def short_mode_words(cell: str) -> str:
    """Return ``mode_words`` in a length that fits an axis."""
    if cell == UNRECORDED:
        return "possibly estimated"
    return "mixed modes" if is_mixed(cell) else mode_words([cell])


def mixed_modes_note(modes: Iterable[str]) -> str:
    """Return a warning if values are, or may be, of different modes; else ""."""
    cell = joined_modes(modes)
    if UNRECORDED in cell:
        return (
            "These values do not say whether influence was measured or estimated, so "
            "they may mix modes; repeat the sweep in a new folder."
        )
    if is_mixed(cell):
        return (
            f"These values mix modes of influence ({cell}), which are not comparable; "
            "repeat the sweep in a new folder, with one mode as its option influence."
        )
    return ""


def no_arrival_note(missing: int, runs: int) -> str:
    """Return a note on the runs that have no front time; "" if there are none."""
    return (
        f"In {missing} of {runs} runs, influence had not arrived when training ended. "
        "Mean front times omit these runs and are too low; train for more rounds."
    ) * bool(missing)
