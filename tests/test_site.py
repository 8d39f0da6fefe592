"""The site builds without a warning, runs every recipe, and works without a network."""

import os
import re
import subprocess
import sys

import pytest
from browser import launched, missing
from filelock import FileLock
from test_docs import ROOT

import dfl_unlearn

pytest.importorskip("sphinx_gallery", reason="needs pip install -e '.[docs]'")
bs4 = pytest.importorskip("bs4")

# Recipe -> what its output must say for its text to be true.
SAYS = {
    "own_graph": r"Medici.*15 peers.*30 peers",
    "own_data": r"\[100 300 200 600\].*east",
    "graph_unlearning": r"forgotten +exact.*45 rounds.*forgotten +2 samples",
    "hospitals": r"certified: ε = 1.*computed again.*certified: ε = 1"
    r".*id 'P-0320'; row 320 .*r0, 1 sample: certified.*1 forgotten",
    "methods_in_a_network": r"dual-optim +\d\.\d .*deviations from the",
    "draw_and_forget": r"random-label +\d\.\d .*fine-tune +(9\d|100)\.\d ",
    "own_model": r"newton-fisher[^\n]*heuristic",
    "forget_a_peer": (  # also the figures of the README's example
        r"\(before\) +[78]\d\.\d .*newton-fisher +0\.\d .*rr-du +0\.\d "
        r".*fine-tune +1?\d\.\d .*CERTIFIED — newton-fisher"
    ),
    "influence_figure": r"reached all peers by round \d",
    "sweep_for_a_paper": r"(shrink +\*?\d[^\n]* ± .*){2}(fisher[^\n]*certified.*){2}",
    "network_over_time": r"100 rounds.*peer 0: 0\.9.*round 51.*equal models: True",
    "own_protocol": r"shrink +\d",
    "local_repair": r"local-repair +30,045 .*topology +grid +ring +small-world",
    "own_metric": r"confidence +.*\d",
    "resume_a_run": r"round 70.*bitwise identical: True.*300 rounds",
    "cluster": r"bitwise identical: True",
    "ten_requests": r"capacity.*newton-fisher +at least 10.*fine-tune",
}


def make(folder):
    return subprocess.run(
        [sys.executable, ROOT / "docs" / "_site" / "make.py", folder],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
    )


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """The built pages; workers of one session share a build."""
    base = tmp_path_factory.getbasetemp()
    base = base.parent if "PYTEST_XDIST_WORKER" in os.environ else base
    complaints = base / "documentation.txt"
    with FileLock(base / "documentation.lock"):
        if not complaints.exists():
            done = make(base / "documentation")
            code = done.returncode
            complaints.write_text(f"exit {code}\n{done.stderr}" if code else "")
    if complaints.read_text():
        pytest.fail(complaints.read_text(), pytrace=False)
    return base / "documentation" / "html"


def read(path):
    return bs4.BeautifulSoup(path.read_text(), "html.parser")


def test_every_recipe_is_looked_at():
    recipes = {path.stem for path in (ROOT / "examples").glob("*.py")}
    tested_alone = {"pretrained_text_classifier", "pretrained_questions_and_answers"}
    assert recipes == {*SAYS, *tested_alone}


def test_a_folder_with_other_files_is_refused_and_left_alone(tmp_path):
    (tmp_path / "source").mkdir()
    (tmp_path / "source" / "thesis.tex").touch()
    done = make(tmp_path)
    assert done.returncode == 2
    assert f"got {tmp_path}; name a new one" in done.stderr
    assert [path.name for path in tmp_path.rglob("*")] == ["source", "thesis.tex"]


@pytest.mark.slow
@pytest.mark.ray
@pytest.mark.parametrize("recipe", SAYS)
def test_a_recipe_is_shown_with_its_output_and_a_picture(site, recipe):
    page = read(site / "recipes" / f"{recipe}.html")
    output = "".join(part.text for part in page.select(".sphx-glr-script-out"))
    assert re.search(SAYS[recipe], output, re.DOTALL), output
    assert "Warning" not in output
    assert page.select("img.sphx-glr-single-img")


@pytest.mark.slow
@pytest.mark.ray
def test_the_reference_links_to_every_name(site):
    links = read(site / "reference" / "index.html").select("td:first-child a")
    assert ["__version__", *(link.text for link in links)] == dfl_unlearn.__all__


@pytest.mark.slow
@pytest.mark.ray
def test_quoted_names_link_to_the_reference_and_that_to_the_source(site):
    page = read(site / "docs" / "unlearning.html")
    links = {a.text: a["href"] for a in page.select("article a:has(code)")}
    assert links["Outcome"].endswith("#dfl_unlearn.Outcome")
    assert links["dfl.NewtonFisher(epsilon=0.5)"].endswith("#dfl_unlearn.NewtonFisher")
    assert links["outcome.as_run()"].endswith("#dfl_unlearn.Outcome.as_run")
    assert links["help(dfl.AtPeer.for_network)"].endswith("AtPeer.for_network")
    assert "certificate" not in links
    assert read(site / "reference" / "unlearning.html").select(".viewcode-link")


@pytest.mark.slow
@pytest.mark.ray
def test_pages_load_nothing_from_elsewhere_and_link_to_what_is_there(site):
    address = re.compile(r'<(a|img|link|script)\b[^>]*? (?:href|src)="([^"#?]+)')
    pages = [site / "index.html", *site.glob("[a-z]*/**/*.html")]
    assert len(pages) > 50
    assert [
        f"{page.name}: {target}"
        for page in pages
        for tag, target in set(address.findall(page.read_text()))
        if not ((tag == "a" and "://" in target) or (page.parent / target).exists())
    ] == []


@pytest.mark.slow
@pytest.mark.ray
@pytest.mark.browser
@pytest.mark.skipif(bool(missing()), reason=missing())
def test_search_works_from_disk(site):
    with launched() as browser:
        tab = browser.new_context(offline=True).new_page()
        tab.goto((site / "index.html").as_uri())
        tab.fill("input.sidebar-search", "light cone")
        tab.keyboard.press("Enter")
        tab.click("#search-results a[href*=glossary]")
        tab.wait_for_selector("h1:has-text('Glossary')")
