"""Graphs and data that are passed as objects are named by their built-in options."""

import json

import pytest
from matplotlib.text import Text

import dfl_unlearn as dfl
from dfl_unlearn.errors import StoreCorruptError
from dfl_unlearn.experiment.sweeps.object_options import differing_options

pytestmark = pytest.mark.long


def regular(degree):
    return dfl.load_topology("random-regular", n=6, degree=degree)


def digits(**options):
    return dfl.PeerData.load("digits", peers=6, **options)


def study(folder):
    data = [digits(partition="dirichlet", alpha=alpha) for alpha in (50, 0.3)]
    return dfl.benchmark([regular(5), regular(3)], data, rounds=1, folder=folder)


def test_options_name_the_objects_and_are_axes(tmp_path):
    result = study(tmp_path)
    frame = result.to_frame()
    assert frame["setting"][1] == "random-regular degree=5, digits alpha=0.3"
    assert frame["degree"].tolist() == [5, 5, 3, 3]
    assert frame["alpha"].tolist() == [50, 0.3, 50, 0.3]
    options = {"metric": "test-accuracy", "axis": "degree", "overlay": "alpha"}
    (axes,) = dfl.plot(result, "lines", **options).axes
    drawn = {tuple(point) for line in axes.lines for point in line.get_xydata()}
    assert drawn >= set(zip(frame["degree"], frame["test-accuracy"], strict=True))
    # The numbered name, which earlier versions printed, still selects its graph.
    where = {"topology": "random-regular (2)"}
    figure = dfl.plot(
        result, "lines", metric="test-accuracy", axis="alpha", where=where
    )
    texts = " ".join(text.get_text() for text in figure.findobj(Text))
    assert "degree=5" not in texts
    accuracies = {y for line in figure.axes[0].lines for y in line.get_ydata()}
    assert accuracies == set(frame["test-accuracy"][2:])


def test_a_plan_without_options_gains_them_and_computes_nothing(tmp_path):
    study(tmp_path)
    place = tmp_path / "sweep.json"
    plan = json.loads(place.read_text())
    assert plan["axes"]["data"][1] == {"use": "object", "name": "digits (2)"}
    place.write_text(json.dumps({**plan, "options": {"data digits": {"alpha": [1]}}}))
    with pytest.raises(StoreCorruptError, match="not flat"):
        dfl.BenchmarkResult.of(tmp_path)
    del plan["options"]
    place.write_text(json.dumps(plan))
    assert dfl.BenchmarkResult.of(tmp_path).to_frame()["data"][1] == "digits (2)"
    written = [case.stat().st_mtime_ns for case in tmp_path.glob("cases/*/case.json")]
    assert study(tmp_path).to_frame()["data"][1] == "digits alpha=0.3"
    assert written == [x.stat().st_mtime_ns for x in tmp_path.glob("cases/*/case.json")]


def test_a_users_names_stay_and_the_option_is_still_an_axis():
    graphs = {"dense": regular(5), "sparse": regular(3)}
    frame = dfl.benchmark(graphs, rounds=1).to_frame()
    assert frame["setting"].tolist() == ["dense", "sparse"]
    assert frame["degree"].tolist() == [5, 3]


def test_an_omitted_option_counts_as_its_default():
    default = dfl.load_topology("expander", n=6)
    other = dfl.load_topology("expander", n=6, degree=3, mixing="lazy")
    objects = {"topology expander": default, "topology expander (2)": other}
    assert list(differing_options(objects).values()) == [
        {"use": "expander", "degree": 4, "mixing": "metropolis-hastings"},
        {"use": "expander", "degree": 3, "mixing": "lazy"},
    ]


def test_the_samples_of_a_partition_are_not_stored_as_options():
    def listed(first):
        lists = [[first, 7], [2, 3, 11]]
        return dfl.PeerData.load("digits", peers=2, partition="lists", lists=lists)

    assert not differing_options({"data digits": listed(0), "data other": listed(1)})
