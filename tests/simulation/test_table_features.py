"""A run on features of a table opens with the statistics that it was trained with."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
import torch

from dfl_unlearn import (
    ForgetRequest,
    PeerData,
    commit_outcome,
    load_run,
    simulate,
    unlearn,
)
from dfl_unlearn.errors import StoreCorruptError
from dfl_unlearn.experiment.sweeps.user_code_digest import source_digest


def table(seed=0):
    rng = np.random.default_rng(seed)
    columns = {"dose": rng.normal(40, 9, 60), "ward": rng.choice(["a", "b", "c"], 60)}
    return pd.DataFrame({**columns, "site": ["z", "y", "x"] * 20, "ill": [0, 1] * 30})


def features(frame, extractor="random", **options):
    data = PeerData.from_table(frame, "ill", peer="site", one_hot=["ward"], **options)
    width = {"width": 6} if extractor == "random" else {}
    return data.with_features(extractor, cache=False, **width)


@pytest.mark.parametrize("extractor", ["random", torch.sin])
@pytest.mark.parametrize("committed", [False, True])
def test_a_run_on_an_unscaled_table_opens_with_a_scaled_one(
    tmp_path, extractor, committed
):
    then, now = (
        features(table(), extractor, _rules=["guessed-types", "unchecked-cells"]),
        features(table(), extractor),
    )
    assert then.fingerprint() != now.fingerprint()
    run = simulate("ring", then, "head", rounds=2, folder=tmp_path)
    if committed:
        run = commit_outcome(unlearn(run, ForgetRequest.samples(1, [0]), "retrain"))
    assert load_run(tmp_path, data=now).data.fingerprint() == run.data.fingerprint()
    with pytest.raises(StoreCorruptError, match="fingerprint"):
        load_run(tmp_path, data=features(table(seed=1), extractor))


def test_the_remembered_table_does_not_change_the_digest_of_a_sweep_s_input():
    data = features(table())
    plain = replace(data.preprocessing, before_features=None)
    assert source_digest(data) == source_digest(replace(data, preprocessing=plain))
