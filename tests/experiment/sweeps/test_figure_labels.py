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
        assert set(frame["request"].dropna()) == {"2 samples of peer 1"}


@pytest.fixture(scope="module")
def groups():
    """Requests of three sizes, after one private training on two topologies."""
    requests = [dfl.ForgetRequest.samples(1, x) for x in ([4], [0, 2], [1, 3, 5])]
    study = STUDY | {"trainer": dfl.DpGossip(noise_multiplier=2), "seeds": [0]}
    study |= {"request": requests, "protocols": ["dp-gossip"]}
    return dfl.benchmark(["ring", "star"], **study)


def test_the_name_request_stands_for_the_axis_of_requests(groups):
    sizes = [f"{size} of peer 1" for size in ("1 sample", "2 samples", "3 samples")]
    figure = groups.plot(name="lines", axis="topology", overlay="request")
    assert len(figure.axes) == 1
    assert list(legend_of(figure))[:3] == sizes
    for wanted, shown in (sizes[1], sizes[1:2]), ("r0", sizes):
        figure = groups.plot(name="lines", axis="request", where={"request": wanted})
        assert list(figure.frame()["request"].dropna().unique()) == shown


def test_a_plot_selects_a_request_by_the_words_that_it_shows():
    requests = [dfl.ForgetRequest.whole_peer(peer) for peer in ("hub", "leaf")]
    study = STUDY | {"request": requests, "protocols": ["fine-tune"], "seeds": [0]}
    result = dfl.benchmark(["star", "path"], **study)
    frame = result.plot(name="lines", where={"request": "peer=leaf"}).frame()
    assert set(frame["request"].dropna()) == {"peer=leaf"}
    where = {"request": "peer leaf"}
    settings = set(result.plot(name="comparison", where=where).frame()["setting"])
    assert settings == {f"{name}: forgetting peer leaf" for name in ("star", "path")}


def test_an_epsilon_that_grows_with_the_request_is_not_blamed_on_training(groups):
    caption = groups.plot(name="privacy-utility").caption
    assert caption.endswith("also differ in the forget set.")
    assert "flat" not in caption


def test_figures_name_the_component_that_lacks_an_axis():
    trainers = [dfl.DSgd(), dfl.ChocoSgd(share=0.1), dfl.ChocoSgd(share=0.5)]
    result = dfl.benchmark(["ring", "star"], trainer=trainers, seeds=[0], **STUDY)
    keys = legend_of(result.plot(name="lines", axis="share"))
    assert "training, trainer = d-sgd, no share" in keys
    caption = result.plot(name="heat", axes=["share", "topology"]).caption
    assert "no share are not drawn (training, trainer = d-sgd)." in caption
    assert "not drawn" not in result.plot(name="heat").caption
