"""Size and load time of the HTML report of a run with 64 peers and 200 rounds.

Prints the time to write the report, its size, and the median time that Chromium needs
to show the text, the first figure (the topology) and all figures. The same is measured
for plotly's native slider, with one frame per round and source; those frames are only
parsed here, although plotly would also have to load them. Needs the extra ``browser``
and Chromium.

    python benchmarks/page.py --peers 64 --rounds 200
"""

import argparse
import json
import statistics
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))
from browser import launched, missing

from dfl_unlearn import PeerData, SimulationConfig, load_topology, simulate, unlearn
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.reporting.figure_data.influence_matrix import pairwise_influence
from dfl_unlearn.reporting.report import write_report
from dfl_unlearn.reporting.results.run_view import ResultsView


def example(peers, rounds):
    data = PeerData.load("digits", peers=peers, seed=0)
    topology = load_topology("torus", n=peers)
    run = simulate(topology, data, "logistic", SimulationConfig.plain(rounds=rounds))
    request = ForgetRequest.samples(peer=peers // 2, indices=[0, 1, 2])
    names = ("newton-fisher", "fine-tune")
    return [unlearn(run, request, name, reference=True) for name in names]


def with_all_frames(page, run):
    """Return the same report with plotly's native frames added."""
    rounds = np.arange(1, run.config.rounds + 1)
    shares = pairwise_influence(run, rounds).shares
    frames = [
        {"name": str(t), "data": [{"marker": {"color": row.round(6).tolist()}}]}
        for t, source in zip(rounds, shares, strict=True)
        for row in source
    ]
    data = f'<script type="application/json" id="frames">{json.dumps(frames)}</script>'
    path = page.with_name("frames.html")
    # Parsed at the start, as plotly does when it is given frames.
    path.write_text(
        page.read_text()
        .replace("</main>", f"{data}</main>", 1)
        .replace("script-src ", "script-src 'unsafe-inline' ", 1)
    )
    return path


def timed(browser, path, repeats):
    """Return median seconds until the text, the topology and all figures appear."""
    readable, first, drawn = [], [], []
    for _ in range(repeats):
        tab = browser.new_page(viewport={"width": 1280, "height": 900})
        start = time.perf_counter()
        tab.goto(path.as_uri())
        if tab.query_selector("#frames"):
            tab.evaluate(
                "JSON.parse(document.getElementById('frames').textContent).length"
            )
        tab.wait_for_selector("html[data-drawn]", timeout=120_000)
        drawn.append(time.perf_counter() - start)
        for found, name in ((readable, "first-contentful-paint"), (first, "network")):
            mark = f"performance.getEntriesByName('{name}')[0].startTime"
            found.append(tab.evaluate(mark) / 1000)
        tab.close()
    return [statistics.median(each) for each in (readable, first, drawn)]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--peers", type=int, default=64)
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--repeats", type=int, default=5)
    given = parser.parse_args()
    if missing():
        sys.exit(missing())
    view = ResultsView.of(example(given.peers, given.rounds))
    view.table  # compute the metrics before timing  # noqa: B018
    with tempfile.TemporaryDirectory() as folder, launched() as browser:
        start = time.perf_counter()
        page = write_report(view, Path(folder) / "report.html")
        print(f"written in {time.perf_counter() - start:.1f} s")
        for name, path in (
            ("this report", page),
            ("with plotly's frames", with_all_frames(page, view.run)),
        ):
            size = path.stat().st_size / 1e6
            readable, first, drawn = timed(browser, path, given.repeats)
            print(
                f"{name}: {size:.2f} MB, text after {readable:.2f} s, topology after "
                f"{first:.2f} s, all figures after {drawn:.2f} s (median of "
                f"{given.repeats})"
            )


if __name__ == "__main__":
    main()
