"""A study's figures name its settings as its tables do, and tell all lines apart."""

import pytest

import dfl_unlearn as dfl
from tests.experiment.sweeps.test_privacy_studies import STUDY, legend_of, titles_of

pytestmark = pytest.mark.long


def test_a_line_over_the_spectral_gap_says_what_it_joins():
    rules = ["metropolis-hastings", "lazy"]
    graphs = [{"use": use, "mixing": x} for use in ("ring", "path") for x in rules]
    result = dfl.benchmark(graphs, seeds=[0], **STUDY)
    figure = result.plot(name="lines", axis="spectral-gap")
    assert figure.caption.endswith("differ in the topology and mixing.")
    figure = result.plot(name="lines", axis="spectral-gap", overlay="mixing")
    assert figure.caption.endswith("differ in the topology.")


def test_schedules_and_their_absence_can_be_told_apart():
    schedules = [None, "random-matching", "one-peer-exponential"]
    study = STUDY | {"peers": [4, 8], "seeds": [0]}
    result = dfl.benchmark(schedule=schedules, **study)
    figure = result.plot(name="lines", axis="peers", overlay="schedule")
    assert list(legend_of(figure))[:3] == ["none", *schedules[1:]]
    keys = legend_of(result.plot(name="lines", axis="spectral-gap"))
    levels = [key for label, key in keys.items() if "no spectral gap" in label]
    assert len({key.get_marker().vertices.tobytes() for key in levels}) == 4


def test_figures_count_the_samples_of_a_request():
    requests = [dfl.ForgetRequest.samples(1, x) for x in ([4], [0, 2], [1, 3])]
    study = STUDY | {"rounds": [2, 3], "seeds": [0]}
    result = dfl.benchmark(request=requests, protocols=["fine-tune"], **study)
    sizes = ["1 sample", "2 samples", "2 samples (2)"]
    figure = result.plot(name="lines", axis="rounds")
    assert titles_of(figure) == [f"forget set = {size}" for size in sizes]
    for where in {"forget.0": "indices=[0, 2]"}, {"indices": "[0, 2]"}:
        frame = result.plot(name="lines", axis="rounds", where=where).frame()
        assert set(frame["forget.0"].dropna()) == {"2 samples of peer 1"}
