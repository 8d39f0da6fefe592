import re

import networkx as nx
import numpy as np
import pandas as pd
import pytest
from browser import launched, opened
from networks import blobs
from numpy.testing import assert_allclose
from results.handmade import made_outcome, made_run, three_outcomes

from dfl_unlearn import SimulationConfig, simulate
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.reporting.figure_data import influence_matrix
from dfl_unlearn.reporting.figure_data.influence import influence_scale_floor
from dfl_unlearn.reporting.report import write_report
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.tracing.exact_influence import track_influence

pytestmark = pytest.mark.browser

COLOURS = "page.charts.get(document.getElementById('network')).data"
SHOWN = f"{COLOURS}.find(t => t.name === 'peers').marker.color"
DRAWN = (
    "[...document.querySelectorAll('#network .scatterlayer .trace')]"
    ".flatMap(t => [...t.querySelectorAll('.point')]).map(p => p.style.fill)"
)


@pytest.fixture(scope="module")
def browser():
    with launched() as running:
        yield running


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    run = made_run(n=6, name="<script>alert(1)</script>")
    request = ForgetRequest.samples(
        peer=1, indices=[0], request_id="r0", reason="<img src=x onerror=alert(2)>"
    )
    outcomes = [
        made_outcome(run, charged=True, request=request),
        *three_outcomes(run, request=request)[1:],
    ]
    return write_report(outcomes, tmp_path_factory.mktemp("page") / "report.html")


@pytest.fixture(scope="module")
def page(browser, file):
    """One drawn page for the tests that each use a part of their own."""
    with opened(browser, file) as shared:
        yield shared


def click_peer(page, peer):
    page.tab.locator("#network").scroll_into_view_if_needed()
    place = page.js(
        f"""(() => {{
          const figure = document.getElementById('network');
          const peers = {COLOURS}.find(t => t.name === 'peers');
          const frame = figure.querySelector('.nsewdrag').getBoundingClientRect();
          const {{ xaxis, yaxis }} = figure._fullLayout;
          return [frame.left + xaxis.d2p(peers.x[{peer}]),
                  frame.top + yaxis.d2p(peers.y[{peer}])];
        }})()"""
    )
    page.tab.mouse.move(*place)
    page.until("!!document.querySelector('#network .hovertext')")
    page.tab.mouse.click(*place)
    page.until(f"document.documentElement.dataset.peer === '{peer}'")


def choose(page, peer):
    page.tab.select_option("#peer", str(peer))
    page.until(f"document.documentElement.dataset.peer === '{peer}'")


def drawn(page, name):
    """The traces that plotly holds for a figure."""
    return page.js(f"document.getElementById('{name}').data")


def test_the_first_screen_holds_contents_headline_and_comparison(browser, file):
    with opened(browser, file) as page:
        top, side = (page.tab.locator(s).bounding_box() for s in ("header", "nav"))
        assert top["y"] + top["height"] <= 800
        assert side["x"] + side["width"] <= top["x"]
        assert page.tab.locator("header tbody tr:visible").count() == 5
        assert page.js("document.documentElement.scrollHeight") < 7000
        headings = page.tab.locator("h2").all_inner_texts()
        assert page.tab.locator("nav a").all_inner_texts() == ["Result", *headings]
        page.tab.click("nav >> text=Guarantees")
        current = "document.querySelector('[aria-current=true]').textContent"
        page.until(f"{current} === 'Guarantees'")


def test_a_certificate_is_three_lines_until_it_is_unfolded(page):
    claims = page.tab.locator(".claim")
    assert [len(text.splitlines()) for text in claims.all_inner_texts()] == [3] * 3
    claims.first.locator("summary").first.click()
    assert "strong convexity" in claims.first.inner_text()


@pytest.mark.matrix(cover=())
@pytest.mark.parametrize("mode", ["exact", "mixing_power"])
def test_every_figure_and_sentence_follows_the_chosen_peer(
    browser, tmp_path, monkeypatch, mode
):
    """On a path the peers differ in their hops, shares and rounds."""
    if mode != "exact":
        monkeypatch.setattr(influence_matrix, "_MOST_REPLAYED", 0)
    config = SimulationConfig.plain(rounds=20, evaluate_every=1)
    run = simulate("path", blobs([6] * 4), "logistic", config)
    with opened(browser, write_report(run, tmp_path / "page.html")) as page:
        page.tab.locator(".round").fill("9")
        for peer in (2, 3, 1, 0):
            (click_peer if peer == 3 else choose)(page, peer)
            trace = track_influence(run, peer, mode if peer else "exact")
            check_words(page, trace)
            check_figures(page, trace)
            own = drawn(page, "accuracy")[-1]
            assert own["name"] == f"peer {peer}"
            assert_allclose(own["y"], run.history.accuracy[:, peer], rtol=1e-4)


def check_words(page, trace):
    who = f"peer {trace.source}"
    section = page.tab.locator("#on-spread-of-influence")
    assert page.tab.inner_text("#reach") == str(trace.reach())
    assert f"{trace.distance_to_uniform()[-1]:.3g}" in page.tab.inner_text("#spread")
    texts = section.locator("p, figcaption, caption, .now, .xtitle").all_text_contents()
    assert set(re.findall(r"peer \d+", " ".join(texts).lower())) == {who}
    assert section.locator("figure").count() == 4  # a further one needs its check
    for figure in section.locator("figure").all():
        assert who in figure.locator("figcaption.title").inner_text()
        alt = figure.locator(".chart").get_attribute("aria-label")
        assert re.search(r"peer \d+", alt)[0] == who


def check_figures(page, trace):
    low, byte = influence_scale_floor(4), 0.011  # half a step of 254 from there to 1
    shares = np.maximum(trace.shares(), low)
    *_, peers, ring = drawn(page, "network")
    assert_allclose(10 ** np.array(peers["marker"]["color"]), shares[9], rtol=byte)
    assert ring["x"] + ring["y"] == [peers[side][trace.source] for side in "xy"]
    (heat,) = drawn(page, "influence-heatmap")
    order = [int(re.search(r"\d+", name)[0]) for name in heat["y"]]
    assert order[0] == trace.source
    cells = np.maximum(10 ** np.array(heat["z"]), low)
    assert_allclose(cells, shares.T[order], rtol=byte)
    ticks = page.tab.locator("#influence-heatmap .ytick text").all()
    ticks.sort(key=lambda tick: tick.bounding_box()["y"])
    assert [int(tick.text_content()) for tick in ticks] == order
    *curves, _ = drawn(page, "influence-hops")
    assert_allclose([c["y"][9] for c in curves], trace.by_hop()[9], rtol=1e-4)
    tenth, *_ = drawn(page, "influence-front")
    assert tenth["y"] == trace.front(0.1).tolist()
    assert np.rint(tenth["x"]).tolist() == trace.hops.tolist()


@pytest.mark.slow
def test_the_last_of_quick_choices_stays_through_a_change_of_theme(browser, file):
    with opened(browser, file) as page:
        page.js("Promise.all([2, 5, 3].map(page.choosePeer))")
        page.tab.click(".theme")
        reach = page.tab.inner_text("#reach")
        assert reach.startswith("The influence of peer 3 reached")
        assert drawn(page, "influence-heatmap")[0]["y"][0] == "peer 3, 0 hops"


def test_all_figures_are_drawn_and_hostile_texts_stay_texts(page):
    places = page.js("document.querySelectorAll('.chart').length")
    drawn = page.js("document.querySelectorAll('.chart .main-svg').length")
    assert places == 6
    assert drawn >= places
    assert page.js("document.querySelectorAll('main img').length") == 0
    assert "<img src=x onerror=alert(2)>" in page.tab.inner_text("main")
    assert page.js("document.querySelectorAll('main script:not([type])').length") == 0


def test_the_slider_changes_colours_and_words(browser, file):
    with opened(browser, file) as page:
        page.tab.locator(".round").fill("0")
        first, filled, words = (
            page.js(SHOWN),
            page.js(DRAWN),
            page.tab.inner_text(".now"),
        )
        assert words.startswith("round 1: peer 1's influence is spread over ")
        page.tab.locator(".round").focus()
        page.tab.keyboard.press("End")
        last = page.js(SHOWN)
        assert page.tab.inner_text(".now").startswith("round 30: ")
        # Peer 4 is three hops away: unreached in round 1, and not at last.
        assert first[4] == min(first) < last[4]
        assert page.js(DRAWN) != filled


@pytest.mark.slow
def test_play_moves_through_the_rounds_and_stops(browser, file):
    with opened(browser, file) as page:
        page.tab.locator(".round").fill("0")
        page.tab.click(".play")
        page.until("document.querySelector('.round').value > 2")
        assert page.tab.inner_text(".play") == "Pause"
        page.tab.click(".play")
        assert page.tab.inner_text(".play") == "Play"
        stopped = page.tab.input_value(".round")
        page.tab.wait_for_timeout(300)
        assert page.tab.input_value(".round") == stopped


def test_a_click_on_a_peer_shows_whom_it_reached(browser, file):
    with opened(browser, file) as page:
        before, colours = page.tab.inner_text(".peers"), page.js(SHOWN)
        assert re.search(r"peer 1 has reached \d of 5 others", before)
        click_peer(page, 4)
        after = page.tab.inner_text(".peers")
        assert re.search(r"peer 4 has reached \d of 5 others", after)
        # Its neighbours on the ring come next, and were reached in the first round.
        rows = page.js(
            "[...document.querySelectorAll('.peers tbody tr')].slice(1, 3)"
            ".map(r => [r.cells[0].textContent, r.cells[2].textContent])"
        )
        assert sorted(rows) == [["3", "1"], ["5", "1"]]
        assert page.js(SHOWN) != colours
        assert page.js(SHOWN)[4] == max(page.js(SHOWN))


def test_a_peer_is_grey_and_not_counted_until_it_joins(browser, tmp_path):
    data = blobs([9, 5, 12, 7])
    run = simulate("path", data, "logistic", SimulationConfig.plain(rounds=3))
    new = data.local(1).inputs + 1, data.local(1).labels
    file = write_report(run.join(new, neighbors=[2]).train(2), tmp_path / "run.html")
    grey = "rgb(196, 201, 209)"
    with opened(browser, file) as page:
        for frame, peers in ("1", 4), ("2", 5):
            page.tab.locator("input.round").fill(frame)
            page.until(f"{DRAWN}.filter(c => c === '{grey}').length === {5 - peers}")
            assert page.tab.inner_text(".now").endswith(f"of {peers} peers")
            assert f"of {peers - 1} others" in page.tab.inner_text(".peers caption")
        page.tab.locator("input.round").fill("0")
        choose(page, 4)
        assert page.tab.inner_text(".now") == "round 1: peer 4 has not joined yet"


def test_a_peer_s_label_stays_text_in_lists_and_beside_the_pointer(browser, tmp_path):
    label = "<b>x</b><img src=x onerror=alert(3)>"
    topology = Topology.from_graph(nx.cycle_graph(3), labels=("=1+1", 'b, "c"', label))
    run = made_run(n=3)
    file = write_report(run.replaced(topology=topology), tmp_path / "page.html")
    with opened(browser, file) as page:
        page.tab.locator(".round").focus()
        page.tab.keyboard.press("End")
        assert label in page.tab.inner_text(".peers tbody")
        with page.tab.expect_download() as download:
            page.tab.locator(".peers").get_by_text("Download CSV").click()
        names = pd.read_csv(download.value.path())["peer"]
        assert set(names) == {"'=1+1", 'b, "c"', label}
        click_peer(page, 2)
        words = "document.querySelector('#network .hovertext').textContent"
        assert f"peer {label}" in page.js(words)
        reach = page.tab.inner_text("#reach")
        assert reach.startswith(f"The influence of peer {label} reached")
        assert page.js("document.querySelectorAll('main img').length") == 0


def test_the_choices_do_what_a_click_does_and_turn_the_question_round(browser, file):
    with opened(browser, file) as page:
        choose(page, 4)
        assert "peer 4 has reached" in page.tab.inner_text(".peers")
        page.tab.locator(".round").fill("0")
        page.tab.select_option(".way", "in")
        assert (
            page.tab.inner_text(".now")
            == "round 1: peer 4 is influenced by 3 of 6 peers"
        )
        assert "has been reached by 2 of 5 others" in page.tab.inner_text(".peers")


def test_tables_are_sorted_by_click_and_by_key(page):
    table = page.tab.locator("table").first
    head = table.locator("th", has_text="model")
    names = lambda: table.locator("tbody td:first-child").all_inner_texts()  # noqa: E731
    given = names()
    assert head.get_attribute("aria-sort") == "none"
    head.locator("button").click()
    assert head.get_attribute("aria-sort") == "ascending"
    assert names() == sorted(given) != given
    head.locator("button").focus()
    page.tab.keyboard.press("Enter")
    assert head.get_attribute("aria-sort") == "descending"
    assert names() == sorted(given, reverse=True)
    other = table.locator("th", has_text="guarantee")
    other.locator("button").click()
    assert head.get_attribute("aria-sort") == "none"


def test_numbers_are_sorted_as_numbers_and_what_is_missing_stays_last(page):
    page.tab.locator("#on-all-measurements summary").first.click()
    page.tab.locator("#on-all-measurements").get_by_text("Show all").click()
    table = page.tab.locator("#on-all-measurements table")
    head = table.locator("th", has_text="retrained")
    for direction in (1, -1):
        head.locator("button").click()
        found = table.locator("tbody td:nth-child(6)").all_inner_texts()
        full = [c for c in found if c != "-"]
        assert "-" in found
        assert found[: len(full)] == full
        # By its text, 90 % would be larger than a loss of 2.
        values = [float(c.replace(",", "").replace(" %", "e-2")) for c in full]
        assert any("%" in c for c in full)
        assert (direction * np.diff(values) >= -1e-3).all()


@pytest.mark.slow
def test_the_button_and_the_system_change_the_theme_of_page_and_figures(browser, file):
    ink = "getComputedStyle(document.querySelector('#accuracy .xtick text')).fill"
    paper = "getComputedStyle(document.body).backgroundColor"
    with opened(browser, file) as page:
        light = page.js(paper), page.js(ink)
        page.tab.click(".theme")
        page.until(f"{ink} !== '{light[1]}'")
        dark = page.js(paper), page.js(ink)
        assert dark[0] != light[0]
        assert page.tab.inner_text(".theme") == "Light theme"
    with opened(browser, file, theme="dark") as page:
        assert (page.js(paper), page.js(ink)) == dark


def test_a_narrow_window_scrolls_tables_and_never_the_page(browser, file):
    with opened(browser, file, width=400) as page:
        page.tab.get_by_role("button", name="More columns").click()
        assert page.js("document.documentElement.scrollWidth") <= 400
        widths = page.js(
            "[...document.querySelectorAll('.chart .main-svg')]"
            ".map(s => s.getBoundingClientRect().right)"
        )
        assert max(widths) <= 400
        assert page.js(
            "[...document.querySelectorAll('.scroll')]"
            ".some(s => s.scrollWidth > s.clientWidth)"
        )


@pytest.mark.slow
def test_printing_shows_every_figure_in_light_colours_and_no_controls(browser, file):
    with opened(browser, file, theme="dark") as page:
        page.js("page.fitToPaper(true)")
        page.tab.emulate_media(media="print")
        assert not page.tab.locator(".round").is_visible()
        assert page.js("getComputedStyle(document.body).backgroundColor") == (
            "rgb(255, 255, 255)"
        )
        widths = page.js(
            "[...document.querySelectorAll('.chart .main-svg')]"
            ".map(s => s.getBoundingClientRect().width)"
        )
        assert set(widths) == {660}
        assert "strong convexity" in page.tab.inner_text("main")
        page.tab.emulate_media(media="screen")
        page.js("page.fitToPaper(false)")
        width = "document.querySelector('#influence-heatmap .main-svg').clientWidth"
        page.until(f"{width} > 660")


def test_without_scripts_words_tables_and_findings_are_there(browser, file):
    with opened(browser, file, scripts=False) as page:
        text = page.tab.inner_text("main")
        assert "Scripts are disabled in this browser" in text
        assert "A network of 6 peers and 6 edges." in text
        assert "Guarantees" in text
        assert not page.tab.locator(".round").is_visible()
        assert page.tab.locator("th button").count() == 0


def test_a_page_that_was_changed_runs_nothing(browser, file, tmp_path):
    """The policy names its scripts by hash: any other one is refused."""
    changed = tmp_path / "changed.html"
    extra = "<script>document.title = 'taken'</script></body>"
    changed.write_text(file.read_text().replace("</body>", extra))
    with pytest.raises(AssertionError, match="Content Security Policy"):  # noqa: SIM117
        with opened(browser, changed) as page:
            assert page.tab.title() != "taken"
