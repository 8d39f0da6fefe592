"""With default settings, real data with natural clients train as if pooled.

The files are in folders under ``DFL_UNLEARN_DATA``: ``heart/heart.csv`` (the 740
complete rows of UCI Heart Disease, with ``hospital`` and ``disease``),
``adult/adult.data.gz`` (UCI Adult) and ``mnist-writers/train.csv`` (QMNIST's ``writer``
of each MNIST image).
"""

import logging

import pandas as pd
import pytest
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from dfl_unlearn import ForgetRequest, PeerData, simulate, unlearn
from dfl_unlearn.data.formats.search_path_and_subsets import search_folders
from dfl_unlearn.engine.scoring.per_sample_scores import mean_scores
from dfl_unlearn.errors import MissingDataError

pytestmark = pytest.mark.data


def find(name):
    found = [folder / name for folder in search_folders(None)]
    return next(filter(lambda x: x.is_file(), found), None) or pytest.skip(
        f"needs {name} under DFL_UNLEARN_DATA"
    )


def check(run, peer, reasons):
    """Compare the peers' mean accuracy with scikit-learn's, and forget one peer."""
    data = run.data
    pooled = make_pipeline(StandardScaler(), LogisticRegression())
    pooled.fit(data.store.inputs.flatten(1).float().numpy(), data.store.labels.numpy())
    theirs = pooled.score(
        data.test.inputs.flatten(1).float().numpy(), data.test.labels.numpy()
    )
    ours = mean_scores(run.model, run.state.params, data.test, data.num_classes).mean()
    logging.getLogger(__name__).info("accuracy %.4f, scikit-learn %.4f", ours, theirs)
    assert ours > theirs - 0.02
    certificate = unlearn(
        run, ForgetRequest.whole_peer(peer), "newton-fisher"
    ).certificate
    assert certificate.epsilon == 1
    assert certificate.reasons == reasons


def test_heart_disease_by_hospital():
    data = PeerData.from_table(find("heart/heart.csv"), "disease", peer="hospital")
    check(simulate("ring", data, "logistic"), "va", ())


@pytest.mark.slow
def test_adult_by_kind_of_employer():
    table = pd.read_csv(find("adult/adult.data.gz"), header=None, skipinitialspace=True)
    data = PeerData.from_table(table, 14, peer=1, one_hot=True)
    reasons = ("columns for texts: assumed",)
    check(simulate("ring", data, "logistic"), "Federal-gov", reasons)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
def test_mnist_by_writer():
    writers = pd.read_csv(find("mnist-writers/train.csv")).groupby("writer").indices
    try:
        data = PeerData.load("mnist", len(writers), "lists", lists=[*writers.values()])
    except MissingDataError as error:
        pytest.skip(str(error))
    check(simulate("erdos-renyi", data, "logistic"), 7, ())
