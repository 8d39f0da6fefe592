from itertools import pairwise

import pytest
from browser import launched, opened
from results.sweep_samples import HOSTILE, privacy_sweep, recovery_sweep

from dfl_unlearn.reporting.report import write_report

pytestmark = pytest.mark.browser


@pytest.fixture(scope="module")
def browser():
    with launched() as running:
        yield running


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    root = privacy_sweep(tmp_path_factory.mktemp("page") / "made", name=HOSTILE)
    return write_report(root, root / "report.html")


@pytest.fixture(scope="module")
def page(browser, file):
    """One drawn page for the tests that each use a part of their own."""
    with opened(browser, file) as shared:
        yield shared


def drawn(page, name):
    """What plotly holds for a figure: names, first values across and up."""
    return page.js(
        f"document.getElementById('{name}').data"
        ".map(t => [t.name, [...t.x], t.y ? [...t.y] : null])"
    )


def choose(page, name, label):
    page.tab.locator(f"#{name}").select_option(label=label)


def test_all_figures_are_drawn_and_hostile_texts_stay_texts(page):
    assert page.js("document.querySelectorAll('.chart .main-svg').length") >= 4
    assert f"Sweep {HOSTILE}" in page.tab.inner_text("header")


@pytest.mark.matrix(cover=())
@pytest.mark.parametrize(("width", "columns"), [(1280, 3), (390, 1)])
def test_panels_fit_the_window_and_do_not_overlap(browser, tmp_path, width, columns):
    file = write_report(recovery_sweep(tmp_path / "made"), tmp_path / "report.html")
    with opened(browser, file, width=width) as page:
        boxes = page.js(
            "[...document.querySelectorAll('#recovery .nsewdrag')]"
            ".map(e => e.getBoundingClientRect().toJSON())"
        )
        end = page.js("document.getElementById('on-configuration').offsetTop")
    assert len(boxes) == 6
    assert len({round(box["left"]) for box in boxes}) == columns
    assert all(box["right"] < width and box["bottom"] < end for box in boxes)
    for a, b in pairwise(boxes):
        assert a["right"] < b["left"] or a["bottom"] < b["top"]


def test_another_metric_changes_the_figure_and_its_words(page):
    words = "document.getElementById('explorer').getAttribute('aria-label')"
    assert page.js(words) == "test accuracy, after: from 70.5 % to 91.0 %."
    before = drawn(page, "explorer")
    choose(page, "explorer-metric", "cost in gradient evaluations")
    assert drawn(page, "explorer") != before
    assert page.js(words) == "cost in gradient evaluations, after: from 0 to 900."


def test_another_axis_and_another_model_change_the_figure(browser, file):
    with opened(browser, file) as page:
        choose(page, "explorer-x", "epsilon of the certificate")
        by_protocol = drawn(page, "explorer")
        names = [name for name, _, _ in by_protocol]
        assert names == ["newton-fisher", "rr-du"] * 2  # a panel for each topology
        assert set(by_protocol[0][1]) == {0.5, 1, 4}
        choose(page, "explorer-x", "cost in gradient evaluations")
        names = {name: x for name, x, _ in drawn(page, "explorer")}
        assert (names["rr-du epsilon=0.5"], set(names["fine-tune"])) == ([400], {0})
        choose(page, "explorer-world", "retrained")
        values = {y for _, _, ys in drawn(page, "explorer") for y in ys}
        assert values == {0.9, 0.92} or values == {0.9}


def test_a_metric_is_shown_in_a_world_where_it_has_values(browser, file):
    with opened(browser, file) as page:
        choose(page, "explorer-world", "before")
        choose(page, "explorer-metric", "cost in gradient evaluations")
        chosen = "document.getElementById('explorer-world').selectedOptions[0].label"
        assert page.js(chosen) == "after"


def test_the_setting_changes_the_curves_and_what_is_read_aloud(page):
    before = drawn(page, "privacy-utility")
    choose(page, "privacy-utility-choice", "topology = torus n=9")
    after = drawn(page, "privacy-utility")
    newton = {name: y for name, _, y in after}["newton-fisher"]
    assert newton == pytest.approx([0.875, 0.88, 0.91])
    assert before != after
    label = "document.getElementById('privacy-utility').getAttribute('aria-label')"
    assert page.js(label).startswith("With topology = torus n=9: newton-fisher")


@pytest.mark.slow
@pytest.mark.parametrize("theme", ["light", "dark"])
def test_a_small_screen_needs_no_scrolling_sideways(browser, file, theme):
    with opened(browser, file, width=400, theme=theme) as page:
        assert page.js("document.documentElement.scrollWidth") <= 400


def test_colours_follow_the_theme_after_a_choice(browser, file):
    colour = (
        "document.getElementById('explorer').data"
        ".find(trace => trace.name === 'fine-tune').marker.color[0]"
    )
    with opened(browser, file) as page:
        choose(page, "explorer-metric", "cost in gradient evaluations")
        light, figure = page.js(colour), drawn(page, "explorer")
        page.tab.emulate_media(color_scheme="dark")
        page.until(f"{colour} !== '{light}'")
        assert drawn(page, "explorer") == figure


def test_without_scripts_words_and_tables_are_there(browser, file):
    with opened(browser, file, scripts=False) as page:
        body = page.tab.inner_text("body")
        assert "The test accuracy after unlearning ranges from" in body
        assert "newton-fisher: 85.5 %" in body  # in the place of the curves
        assert page.tab.locator("#on-cases tbody tr").count() == 18


def test_a_long_table_is_filtered_sorted_and_unfolded(page):
    header = page.tab.locator("header")
    rows = header.locator("tbody").first.locator("tr:visible")
    assert rows.count() == 24
    header.get_by_role("button", name="Show all").click()
    assert rows.count() == 30
    header.get_by_role("searchbox").fill("torus rr-du")
    assert header.get_by_role("status").inner_text() == "3 of 30 rows"
    header.get_by_role("button", name="test accuracy").focus()
    for order in (["72.5", "73.0", "76.0"], ["76.0", "73.0", "72.5"]):
        page.tab.keyboard.press("Enter")
        assert [text.split("\t")[2][:4] for text in rows.all_inner_texts()] == order


def test_figures_and_tables_speak_in_words(page):
    shown = page.tab.locator("figure, caption, thead, .lead").all_inner_texts()
    assert not [text for text in shown if "unlearning." in text]


def test_marks_fill_their_figure(browser, file):
    with opened(browser, file) as page:
        assert (
            page.js("document.getElementById('explorer').layout.yaxis.range[0]") > 0.6
        )
