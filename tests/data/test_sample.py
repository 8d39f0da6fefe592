"""Large networks are measured on a stated part of the test rows."""

import logging

import pytest
import torch

from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.subsampled_test_set import (
    num_test_samples_used,
    subsample_test_set,
)


def batch(rows):
    return TensorBatch(torch.arange(rows)[:, None].float(), torch.arange(rows) // 500)


@pytest.mark.parametrize(
    ("rows", "peers", "count"),
    [(10_000, 1_000, 10_000), (10_000, 10_000, 2_000), (60_000, 10**6, 1_000)],
)
def test_answers_are_bounded_but_every_peer_has_a_thousand_rows(rows, peers, count):
    assert num_test_samples_used(rows, peers) == count


def test_small_networks_see_the_test_set_itself():
    test = batch(3_000)
    assert subsample_test_set(test, 100) is test


def test_a_part_is_said_and_keeps_the_shares_of_the_classes(caplog):
    test = batch(5_000)
    with caplog.at_level(logging.INFO, "dfl_unlearn"):
        found = subsample_test_set(test, 10_000)
    assert torch.bincount(found.labels).tolist() == [200] * 10
    assert "2000 of 5000 test samples" in caplog.text


def test_classes_that_take_turns_keep_their_shares():
    test = TensorBatch(torch.zeros(10_000, 1), torch.arange(10_000) % 10)
    assert (
        torch.bincount(subsample_test_set(test, 10_000).labels).tolist() == [200] * 10
    )
