"""A sweep's figures give the noise of a line that is flat in epsilon."""

from dataclasses import replace

import pytest
from matplotlib.text import Text
from results.made_sweep import claimed, make_sweep, row

from dfl_unlearn import Sweep, SweepView, plot
from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.reporting.figure_data.sweep_data import SweepLines
from dfl_unlearn.reporting.figure_data.sweep_metric_curves import flat_line_notes
from dfl_unlearn.reporting.plots.paper.layout import clipped_or_overlapping_labels

EPSILON = "unlearning.0.epsilon"
AXES = {"topology.use": ["ring", "star", "path"], EPSILON: [1.0, 2.0]}


def noiseless(epsilon):
    return replace(claimed(epsilon, "heuristic"), noise_std=0.0, sensitivity=0.0)


def view_of(root, protocols, score=lambda point: 0.9, certificate=claimed, **more):
    def rows(point, seed):
        return [
            row("test-accuracy", value, protocol=protocol, world=world)
            for protocol in protocols
            for world, value in (("after", score(point)), ("reference", 0.9))
        ]

    def attempts(point, seed):
        return [({"use": name}, certificate(point[EPSILON])) for name in protocols]

    return SweepView.open(make_sweep(root, AXES, rows, (0,), attempts=attempts, **more))


@pytest.mark.parametrize(
    ("certificate", "is_noted"),
    [(claimed, True), (noiseless, False), (lambda _: claimed(1.0), False)],
)
def test_a_line_is_called_flat_only_if_its_noise_varies(
    tmp_path, certificate, is_noted
):
    view = view_of(tmp_path, ["rr-du"], certificate=certificate)
    curves = grouped((line.group[0][0], line) for line in SweepLines(view).utility)
    notes = list(flat_line_notes(curves.values()))
    assert ["up to 0.1, gives almost" in note for note in notes] == [True] * is_noted


@pytest.mark.long
def test_only_the_flat_lines_that_are_drawn_get_a_note(tmp_path):
    def score(point):
        return 0.9 - 0.1 / point[EPSILON] * (point["topology.use"] == "ring")

    def note(name, **options):
        figure = plot(view, name, **options)
        assert not [text for text in figure.findobj(Text) if "flat" in text.get_text()]
        return figure.caption

    view = view_of(tmp_path, ["newton-fisher"], score)
    assert "flat in ε in 2 of 3 settings" in note("privacy-utility")
    assert "flat in ε in 2 of 3 settings" in note("lines", axis=EPSILON)
    assert "flat" not in note("privacy-utility", where={"topology.use": "ring"})


@pytest.mark.long
def test_a_crowded_overlay_has_a_panel_per_protocol(tmp_path):
    protocols = ["newton-fisher", "rr-du", "noisy-fine-tune"]
    view = view_of(tmp_path, protocols)
    figure = plot(view, "privacy-utility", overlay="topology")
    assert [axes.get_title(loc="left") for axes in figure.axes] == protocols
    figure.draw_without_rendering()
    assert clipped_or_overlapping_labels(figure) == []
    fewer = {"protocol": protocols[:2]}
    assert len(plot(view, "privacy-utility", overlay="topology", where=fewer).axes) == 1


def test_a_sweep_without_results_is_displayed(tmp_path):
    assert "6 cases" in str(view_of(tmp_path, ["rr-du"], skip=range(6)))
    assert "ring, star, path" in Sweep(base={}, axes=AXES)._repr_html_()
