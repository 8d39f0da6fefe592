"""The scores of single samples are those of the peers that remain."""

import networkx as nx
import numpy as np
import pytest
import torch
from networks import blobs
from sklearn.metrics import roc_auc_score
from torch.nn.functional import cross_entropy

import dfl_unlearn as dfl

NAMES = ["dora", "abe", "eve", "carl", "bea"]


@pytest.mark.long
def test_after_a_departure_the_scores_and_the_curve_are_of_the_remaining_models():
    config = dfl.SimulationConfig.plain(rounds=3)
    data = blobs([14, 9, 21, 12, 17])
    run = dfl.simulate(nx.cycle_graph(NAMES), data, "logistic", config)
    leaving = dfl.ForgetRequest.whole_peer("abe", departure="leave")
    result = dfl.compare(run, leaving, {"tuned": dfl.FineTune(rounds=1)})
    frame = result.to_frame(samples=True).query("method == 'tuned'")
    assert set(frame["peer"]) == set(NAMES) - {"abe"}

    owned = run.data.local(run.topology.labels.index("abe"))
    areas = []
    for name, own in frame.groupby("peer"):
        module, expected = result["tuned"].module(name), []
        for is_member, sample in zip(own["member"], own["sample"], strict=True):
            batch = owned if is_member else data.test
            with torch.no_grad():
                logits = module(batch.inputs[[sample]])
            expected.append(-float(cross_entropy(logits, batch.labels[[sample]])))
        np.testing.assert_allclose(own["mia-loss-score"], expected, rtol=1e-4)
        areas.append(roc_auc_score(own["member"], expected))
    curves = dfl.plot(result, "roc", metric="mia-loss-auc").frame()
    curve = curves.query("method == 'tuned'")
    assert np.trapezoid(curve["tpr"], curve["fpr"]) == pytest.approx(np.mean(areas))


@pytest.mark.long
def test_the_rate_at_one_percent_lies_on_the_curve_of_a_regression():
    inputs = torch.randn(500, 40, generator=torch.Generator().manual_seed(0))
    targets, sizes = inputs[:, -1].sign(), [24, 30, 20, 426]
    *own, test = zip(inputs[:, :-1].split(sizes), targets.split(sizes), strict=True)
    data = dfl.PeerData.from_tensors(own, test)
    config = dfl.SimulationConfig.plain(rounds=30)
    run = dfl.simulate("path", data, "linear", config)
    request = dfl.ForgetRequest.whole_peer(0)
    result = dfl.compare(run, request, ["retrain"], metrics=["mia-tpr-at-1"])
    curve = dfl.plot(result, "roc").frame().query("method == 'before' and fpr <= 0.01")
    assert curve["tpr"].max() > 0
    measured = result.to_frame().loc["before", "mia-tpr-at-1"]
    assert measured == pytest.approx(curve["tpr"].max())
