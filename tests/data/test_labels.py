"""Labels as people write them become classes 0..C-1, never renumbered in silence."""

import logging

import numpy as np
import pytest
import torch

from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.labels import infer_classes, natural_sort_key
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.errors import DataError, InvalidArgumentError


def made(*peers, test=None, **options):
    """Data whose peers have these labels; features count the rows."""

    def rows(labels):
        return np.arange(2.0 * len(labels)).reshape(-1, 2), labels

    test = peers[0] if test is None else test
    return PeerData.from_tensors([rows(p) for p in peers], rows(test), **options)


@pytest.mark.parametrize(
    ("peers", "classes", "stored"),
    [
        (([1, 2, 3], [3, 1]), (1, 2, 3), [0, 1, 2, 2, 0]),
        (([0, 255, 0], [255]), (0, 255), [0, 1, 0, 1]),
        (([-1, 1, 1], [-1]), (-1, 1), [0, 1, 1, 0]),
        (([3, 7], [7, 7]), (3, 7), [0, 1, 1, 1]),
        (([-1, 0, 1], [1]), (-1, 0, 1), [0, 1, 2, 2]),
        ((["dog", "cat"], ["cat"]), ("cat", "dog"), [1, 0, 0]),
        ((["ward 10", "ward 2"], ["ward 2"]), ("ward 2", "ward 10"), [1, 0, 0]),
        ((np.array(["b", "a"]), np.array(["a"])), ("a", "b"), [1, 0, 0]),
    ],
)
def test_labels_that_do_not_count_from_0_are_mapped_for_all_peers(
    peers, classes, stored
):
    data = made(*peers)
    assert data.classes == classes
    assert data.num_classes == len(classes)
    assert data.store.labels.tolist() == stored
    assert data.test.labels.tolist() == stored[: len(peers[0])]


@pytest.mark.parametrize(
    ("peers", "count"),
    [
        (([0, 1], [1, 0]), 2),
        (([0, 0], [0]), 2),
        (([1, 1], [1]), 2),
        (([0, 1, 2, 3, 4, 5, 6, 7], [9]), 10),
        (([2, 3, 5, 6], [7, 8, 9]), 10),
        (([True, False], [True]), 2),
        ((np.array([0, 1], np.uint8), np.array([2], np.uint8)), 3),
    ],
)
def test_labels_that_count_from_0_stay_even_where_a_class_is_missing(peers, count):
    data = made(*peers)
    assert data.classes is None
    assert data.num_classes == count
    assert data.store.labels.tolist() == [int(y) for part in peers for y in part]


def test_the_rule_for_gaps_turns_at_half_of_the_numbers():
    assert infer_classes(np.array([0, 2])) is None
    assert infer_classes(np.array([0, 3])) == (0, 3)
    assert infer_classes(np.array([0, 1, 4])) is None
    assert infer_classes(np.array([0, 1, 5])) == (0, 1, 5)
    assert infer_classes(np.array([1, 2])) == (1, 2)
    assert infer_classes(np.array([255])) is None


def test_a_mapping_of_numbers_is_said_aloud_and_one_of_texts_is_noted(caplog):
    caplog.set_level(logging.INFO)
    made([1, 2, 3])
    assert [r.levelname for r in caplog.records] == ["WARNING"]
    assert "1 is class 0, 2 is class 1" in caplog.text
    assert "num_classes=4" in caplog.text
    caplog.clear()
    made(["dog", "cat"])
    assert [r.levelname for r in caplog.records] == ["INFO"]
    assert "'cat' is class 0, 'dog' is class 1" in caplog.text


def test_a_class_without_rows_is_named_and_kept(caplog):
    assert made([0, 1, 3]).num_classes == 4
    assert "no sample has class 2" in caplog.text
    assert "classes=(0, 1, 3)" in caplog.text
    caplog.clear()
    made([0, 1, 2])
    assert not caplog.records


def test_a_stated_number_keeps_labels_that_fit():
    data = made([1, 2, 3], num_classes=4)
    assert (data.num_classes, data.classes) == (4, None)
    assert data.store.labels.tolist() == [1, 2, 3]
    assert not data.labels_counted
    mapped = made([1, 2, 3], num_classes=3)
    assert mapped.classes == (1, 2, 3)
    assert mapped.store.labels.tolist() == [0, 1, 2]


def test_stated_classes_decide_about_order_and_gaps():
    data = made(["low", "high"], classes=("low", "mid", "high"))
    assert data.store.labels.tolist() == [0, 2]
    assert (data.num_classes, data.labels_counted) == (3, False)
    assert made([1, 3], classes=range(1, 4)).store.labels.tolist() == [0, 2]
    named = made([0, 1], classes=("cat", "dog", "emu"))
    assert named.store.labels.tolist() == [0, 1]
    assert named.num_classes == 3
    with pytest.raises(DataError, match=r"peer 0, sample 1: label .*'emu'"):
        made(["cat", "emu"], classes=("cat", "dog"))
    with pytest.raises(InvalidArgumentError, match=r"num_classes: must be 2"):
        made([0, 1], classes=("cat", "dog"), num_classes=5)


def test_whole_floats_are_classes_only_where_that_is_said(caplog):
    labels = np.array([0.0, 2.0, 1.0])
    data = made(labels, num_classes=3)
    assert data.store.labels.dtype == torch.int64
    assert data.store.labels.tolist() == [0, 2, 1]
    assert not caplog.records
    assert made(labels).num_classes == 0
    assert "treated as regression targets" in caplog.text
    with pytest.raises(DataError, match=r"peer 0, sample 1: label .* integer .* 0\.5"):
        made(np.array([0.0, 0.5]), num_classes=2)


def test_whole_numbers_are_targets_where_that_is_said():
    data = made([3, 10, 70], num_classes=0)
    assert data.store.labels.tolist() == [3.0, 10.0, 70.0]
    assert data.store.is_regression


def test_a_class_that_only_test_rows_have_is_counted_and_named(caplog):
    data = made(["cat", "dog"], test=["emu", "dog"])
    assert data.classes == ("cat", "dog", "emu")
    assert data.test.labels.tolist() == [2, 1]
    assert "the test set has class 'emu', which no peer has" in caplog.text


@pytest.mark.parametrize(
    ("labels", "message"),
    [
        ([0, 1, -1, 2], r"sample 2: label .* in 0\.\.2, got -1; drop .*classes="),
        ([-100, 0, 1], r"sample 0: label .* in 0\.\.1, got -100; drop unl"),
        ([0, -1], r"sample 1: label .* got -1; drop unl"),
        (["cat", None], "sample 1: label is missing"),
        (["cat", 3], "sample 1: label must be a string"),
        (["cat", "cat"], "at least 2 classes"),
        (np.eye(3), r"argmax\(1\)"),
    ],
)
def test_doubtful_labels_are_refused(labels, message):
    with pytest.raises(DataError, match=message):
        made(labels)


def test_peers_that_write_labels_differently_are_refused():
    with pytest.raises(DataError, match=r"peer 1, sample 0: .* 1 and 'a'"):
        made(["a", "b"], [1, 0])


def test_classes_are_carried_on_and_do_not_change_the_fingerprint():
    data = made([1, 2, 3, 1], [2, 3])
    later = data.without(ForgetRequest.samples(0, indices=[0]))
    assert later.classes == later.pooled().classes == (1, 2, 3)
    plain = made([0, 1, 2, 0], [1, 2])
    assert plain.classes is None
    assert data.fingerprint() == plain.fingerprint()


def test_the_last_rows_of_a_mapped_class_tell_of_the_model():
    data = made([1, 2, 3, 3], test=[1, 2])
    gone = np.array([False, False, True, True])
    assert data.classes_counted(gone)[0].state == "violated"
    assert data.classes_counted(np.array([False, False, True, False])) == ()
    stated = made([1, 2, 3, 3], test=[1, 2], classes=(1, 2, 3))
    assert stated.classes_counted(gone) == ()


def test_names_that_differ_in_capitals_are_said_to_be_two(caplog):
    assert made(["Yes", "no", "yes"]).num_classes == 3
    assert "'Yes' and 'yes' are treated as different" in caplog.text


def test_texts_sort_as_people_sort_them():
    assert sorted(["b1", "a10", "a9", "A2"], key=natural_sort_key) == [
        "A2",
        "a9",
        "a10",
        "b1",
    ]
    assert sorted(["10", "9", "x"], key=natural_sort_key) == ["9", "10", "x"]


@pytest.mark.parametrize("typed", ["ILL", "ill.", "'ill'", "\uff49\uff4c\uff4c"])
def test_a_label_that_was_typed_in_another_way_is_doubted(typed, caplog):
    rows = torch.zeros(3, 1), ["ill", "well", typed]
    PeerData.from_tensors([rows], test=rows)
    assert "are treated as different" in caplog.text
