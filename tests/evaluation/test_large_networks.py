"""Large networks say what they are measured on and how far that has come."""

import pytest
import torch

from dfl_unlearn.data import subsampled_test_set
from dfl_unlearn.engine.scoring import inference
from dfl_unlearn.evaluation import evaluate_outcome
from dfl_unlearn.experiment import read_experiment, run_experiment


@pytest.mark.parametrize("name", ["digits", "breast-cancer"])
def test_part_and_progress_are_told_and_losses_stay(name, monkeypatch, tmp_path):
    monkeypatch.setattr(subsampled_test_set, "MOST", 300)
    monkeypatch.setattr(subsampled_test_set, "LEAST_ROWS", 10)
    experiment = read_experiment(
        {
            "topology": {"use": "ring", "n": 6},
            "data": {"use": name},
            "training": {"converge": False, "rounds": 2},
            "forget": [{"kind": "samples", "peer": 1, "indices": [0]}],
            "unlearning": [{"use": "retrain"}],
            "evaluation": {"metrics": ["test-accuracy"]},
            "report": {"figures": [], "html": False},
        }
    )
    lines = []
    run, (outcome,), _ = run_experiment(experiment, tmp_path, tell=lines.append)
    part = f"measured on 50 of {len(run.data.test)} test samples"
    assert part in lines[1]
    assert part in str(run)

    seen = evaluate_outcome.EvaluationView.of(outcome)
    looped = [run.model.sample_losses(row, run.data.test) for row in seen.after.params]
    monkeypatch.setattr(inference, "BLOCK_FLOATS", 500)
    torch.testing.assert_close(seen.losses(run.data.test).float(), torch.stack(looped))
