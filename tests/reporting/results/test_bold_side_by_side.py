"""Settings that stand side by side have a best protocol each."""

import pytest
from networks import blobs

import dfl_unlearn as dfl

# The default takes 4 rounds on the complete graph, and 10 more for consensus on a path.
PROTOCOLS = {"default": "fine-tune", "eight": dfl.FineTune(rounds=8)}
CHEAPEST = {"path": "eight", "complete": "default"}


@pytest.mark.long
def test_the_cheapest_protocol_of_each_graph_is_bold():
    result = dfl.benchmark(
        [*CHEAPEST],
        blobs([14, 9, 21, 12]),
        request=dfl.ForgetRequest.samples(2, [0, 3]),
        protocols=PROTOCOLS,
        rounds=40,
        seeds=[0],
        progress=False,
    )
    text = result.to_latex(columns=["topology"], metrics=["gradients"])
    rows = {line.partition("\\")[0]: line.split("&")[1:] for line in text.splitlines()}
    bold = {
        (graph, name)
        for name in PROTOCOLS
        for graph, cell in zip(CHEAPEST, rows[name], strict=True)
        if r"\textbf" in cell
    }
    assert bold == CHEAPEST.items()
