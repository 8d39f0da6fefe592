"""A report names the same reference as the certificate."""

from dfl_unlearn import ForgetRequest, PeerData, simulate, unlearn
from dfl_unlearn.reporting.html.runs.certificates import _alone, _guarantee_line


def test_exact_retraining_with_batches_is_not_called_a_run_that_never_had_the_data():
    data = PeerData.load("gaussian-classes", peers=4)
    run = simulate("ring", data, "logistic", rounds=2)
    outcome = unlearn(run, ForgetRequest.samples(1, indices=[0]), "retrain")
    line = _guarantee_line(_alone(outcome.certificate), outcome.guarantee)
    assert "reusing the first run's batches" in line
    assert "never" not in line
