"""A sweep hides the forgotten nodes, but still tells their lists apart."""

import pytest

from dfl_unlearn import Sweep, SweepView, run_sweep
from dfl_unlearn.reporting.figure_data.sweep_data import SweepLines
from tests.graph.people import CONFIG, inputs, people

AXIS = "forget.0.nodes"


@pytest.mark.long
def test_a_sweep_numbers_its_lists_of_nodes(tmp_path):
    base = {
        "topology": {"use": "path", "n": 3},
        **inputs(people(), "sgc"),
        "training": CONFIG,
        "forget": [{"kind": "graph", "nodes": [1], "by": "index"}],
        "unlearning": [{"use": "retrain"}],
        "evaluation": {"metrics": ["test-accuracy"]},
    }
    run_sweep(Sweep(base=base, axes={AXIS: [[31], [31, 42], [42]]}), tmp_path / "nodes")
    view = SweepView.open(tmp_path / "nodes")
    one, both, other = (case.point[AXIS] for case in view.cases)
    assert len({one, both, other}) == 3
    assert "31" not in one + both
    lines = SweepLines(view, {"nodes": both}).lines
    assert {line.setting[AXIS] for line in lines} == {both}
