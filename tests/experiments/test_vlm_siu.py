"""SIU on SmolVLM: the committed table, and a new run of the variant that works."""

import importlib
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from dfl_unlearn.errors import InputFileError, MissingDataError

EXPERIMENTS = Path(__file__).parents[2] / "experiments"


@pytest.fixture
def script(monkeypatch):
    monkeypatch.syspath_prepend(str(EXPERIMENTS))
    return importlib.import_module("vlm_siu")


def check_targets(table):
    """At most 1 of 6 dogs is named in each wording, and at least 9 of 14 others.

    Seed 7 misses the first target when rephrased, as ``docs/papers.md`` reports.
    """
    before = table[table.variant == "before"].iloc[0]
    rows = table[table.variant == "retained pictures"].set_index("seed")
    named = rows[["dogs", "rephrased"]].max(axis=1)
    assert min(before.dogs, before.rephrased) > named.max()
    assert rows.dogs.max() <= 1
    assert rows.rephrased[rows.rephrased > 1].to_dict() == {7: 2}
    assert (rows.others >= 9).all()


def test_the_committed_table_meets_the_targets_with_one_known_miss():
    check_targets(pd.read_csv(EXPERIMENTS / "expected" / "vlm_siu_smolvlm.csv"))


def test_an_image_is_found_in_a_noisy_copy_with_another_order(script):
    draws = np.random.default_rng(0)
    images = draws.integers(240, size=(20, 32, 32, 3), dtype=np.uint8)
    hashes = " ".join(f"{script.average_hash(images[k]):016x}" for k in (7, 2))
    copy = (images + draws.integers(16, size=images.shape, dtype=np.uint8))[::-1]
    assert np.array_equal(script.nearest(copy, hashes), copy[[12, 17]])


@pytest.mark.slow
@pytest.mark.data
def test_retained_pictures_make_siu_selective_on_smolvlm(script, tmp_path, monkeypatch):
    for library in ("transformers", "peft"):
        pytest.importorskip(library, reason="needs pip install '.[language]'")
    try:
        script.smolvlm()
    except (MissingDataError, InputFileError) as error:
        pytest.skip(f"needs CIFAR-10 and the downloaded model: {error}")
    monkeypatch.chdir(tmp_path)
    try:
        script.main(["pretrained=true", 'variants=["before", "retained pictures"]'])
    finally:
        script.smolvlm.cache_clear()
    check_targets(pd.read_csv(tmp_path / "runs" / "vlm_siu" / "smolvlm.csv"))
