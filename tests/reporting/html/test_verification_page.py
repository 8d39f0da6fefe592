"""The page of a verification: complete without scripts, links or a network."""

import json
from html.parser import HTMLParser

import pytest

from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.graph.datasets import load_graph
from dfl_unlearn.graph.forget import forget
from dfl_unlearn.graph.training import train
from dfl_unlearn.graph.verification_html import PICTURES, write_verification
from dfl_unlearn.graph.verify import Verifier

REQUESTS = {
    "nodes": ForgetRequest.graph(nodes=[0, 32]),
    "edges": ForgetRequest.graph(edges=[(0, 1)]),
}


class Reader(HTMLParser):
    """Collects what a page is made of."""

    def __init__(self):
        super().__init__()
        self.open, self.images, self.tags = [], [], set()

    def handle_starttag(self, tag, attributes):
        self.tags.add(tag)
        if tag == "img":
            self.images.append(dict(attributes))
        if tag not in ("img", "meta", "link", "br"):
            self.open.append(tag)

    def handle_endtag(self, tag):
        assert self.open.pop() == tag


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize("kind", REQUESTS)
def test_the_page_has_all_pictures_inside_and_nothing_outside(kind, tmp_path):
    before = train(load_graph("karate"), "sgc")
    done = forget(before, REQUESTS[kind], "fine-tune")
    report = Verifier(references=3, anchors=4).verify(done)
    page = write_verification(report, tmp_path / "seen")
    text = page.read_text()
    reader = Reader()
    reader.feed(text)
    assert reader.open == []
    assert "http" not in text.replace("http-equiv", "")
    assert "script" not in reader.tags
    assert [bool(image["alt"]) for image in reader.images] == [True] * len(PICTURES)
    assert all(image["src"].startswith("data:image/png") for image in reader.images)
    assert sorted(path.name for path in page.parent.iterdir()) == sorted(
        [page.name, "verification.json", *(f"{name}.png" for name in PICTURES)]
    )
    assert json.loads((page.parent / "verification.json").read_text())["label"]
