"""The entropy attack predicts what scikit-learn's logistic regression predicts."""

import numpy as np
import pytest
from sklearn.linear_model import LogisticRegression

from dfl_unlearn.evaluation.metrics.classifier_attacks import _logistic_attack


@pytest.mark.parametrize("scale", [0, 1e-6, 0.01, 1])
@pytest.mark.parametrize("leak", [1, 1.1, 30])
def test_the_member_fraction_is_that_of_scikit_learn(scale, leak):
    rng = np.random.default_rng(0)
    for sizes in [(7, 3), (300, 41), (500, 2000)]:
        members, others, queried = (
            0.1 + scale * rng.exponential(mean, (count, 1))
            for mean, count in zip((1 / leak, 1, 1), (*sizes, 2000), strict=True)
        )
        oracle = LogisticRegression(class_weight="balanced")
        oracle.fit(np.concatenate([members, others]), np.repeat([1, 0], sizes))
        expected = oracle.predict(queried).mean()
        assert _logistic_attack(members, others, queried) == expected
