"""A task or a class that was inferred from forgotten labels limits the certificate."""

import numpy as np
import pytest

from dfl_unlearn import ForgetRequest, PeerData, SimulationConfig, simulate, unlearn

X = np.linspace(0, 1, 8, dtype=np.float32).reshape(4, 2)
FIRST = ForgetRequest.samples(0, [0])


def trained(data):
    return simulate("complete", data, "mlp", SimulationConfig.plain(rounds=1))


def status(data):
    return unlearn(trained(data), FIRST, "retrain").certificate.status


def listed(first, others, **options):
    return PeerData.from_tensors([(X, first), (X, others)], (X, others), **options)


@pytest.mark.parametrize(
    ("first", "others", "expected"),
    [
        ([0.5, 0, 1, 2], [0.0, 1, 2, 1], "heuristic"),
        ([2.0, 0.0, 1.0, 0.0], [0.0, 1.0, 0.0, 1.0], "heuristic"),
        ([0.5, 0.25, 1, 2], [0.0, 1, 2, 1], "exact"),
        ([7.0, 3.0, 1.0, 2.0], [5.0, 1.0, 2.0, 1.0], "exact"),
    ],
)
def test_a_regression_must_remain_one_without_the_forget_set(first, others, expected):
    assert status(listed(first, others)) == expected
    assert status(listed(first, others, num_classes=0)) == "exact"


@pytest.mark.parametrize(
    ("first", "name"),
    [([0.5, 1.5, 0, 1], "kind of task"), ([3, 3, 0, 1], "number of classes")],
)
def test_the_request_that_removes_the_last_such_label_is_heuristic(first, name):
    run, reasons = trained(listed(first, [type(first[0])(k) for k in (0, 1, 2, 1)])), []
    for index in range(3):
        outcome = unlearn(run, ForgetRequest.samples(0, [index]), "retrain")
        run = outcome.as_run()
        reasons.append(outcome.certificate.reasons)
    assert reasons == [(), (f"{name}: violated",), ()]


@pytest.mark.parametrize(
    ("label", "expected"),
    [("2", "exact"), ("2.0", "certified_conditional"), ("2.25", "heuristic")],
)
def test_one_cell_of_a_table_can_decide_the_task(tmp_path, label, expected):
    rows = "".join(f"{i / 10},{i % 3},{'ab'[i % 2]}\n" for i in range(12))
    file, test = tmp_path / "train.csv", tmp_path / "test.csv"
    file.write_text(f"x,y,site\n0.5,{label},a\n{rows}")
    test.write_text(f"x,y,site\n{rows}")
    assert status(PeerData.from_table(file, "y", peer="site", test=test)) == expected
    stated = PeerData.from_table(file, "y", peer="site", test=test, num_classes=0)
    assert status(stated) == "exact"
