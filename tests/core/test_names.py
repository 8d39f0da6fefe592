"""Peers by the names of their vertices."""

import pytest

from dfl_unlearn._core.peer_names import (
    ambiguous_peer_note,
    find_peer,
    format_peer,
    peer_labels,
)
from dfl_unlearn.errors import UnknownPeerError

FRIENDS = ("alice", "bob", "José", "bob's", "4")


def test_a_peer_is_called_by_number_and_name():
    assert format_peer(("0", "1"), 1) == "peer 1"
    assert format_peer(FRIENDS, 1) == "peer 1 (bob)"
    assert format_peer(("1", "2"), 0) == "peer 0 (named 1)"
    assert format_peer(("a\x1b[31m", "b"), 0) == "peer 0 (a[31m)"


def test_only_networks_with_names_of_their_own_have_names():
    assert peer_labels(("0", "1", "2")) == ["", "", ""]
    assert peer_labels(("1", "2", "3")) == ("1", "2", "3")


def test_a_name_is_found_in_either_form_of_its_accents():
    assert find_peer("bob", FRIENDS) == 1
    assert find_peer("Jos\u0065\u0301", FRIENDS) == 2


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("Bob", "got 'Bob'; did you mean 'bob'"),
        (" alice ", "did you mean 'alice'"),
        ("zoe", "the names are 'alice', 'bob'"),
        ("3", "for peer number 3 give the integer"),
    ],
)
def test_an_unknown_name_is_answered_with_near_ones(name, message):
    with pytest.raises(UnknownPeerError, match=message):
        find_peer(name, FRIENDS)


def test_a_name_that_two_peers_have_is_refused_with_their_numbers():
    with pytest.raises(UnknownPeerError, match="'ann', which is shared by peers 0, 2;"):
        find_peer("ann", ("ann", "bob", "ann"))


def test_peers_without_names_are_said_to_have_numbers_only():
    assert find_peer("1", ("0", "1")) == 1
    with pytest.raises(UnknownPeerError, match=r"in 0\.\.1, got 'bob'.*have no names"):
        find_peer("bob", ("0", "1"))


def test_a_number_that_is_also_a_name_has_two_meanings():
    assert ambiguous_peer_note(1, ("1", "2", "3")) == (
        "peer 1 (named 2) is meant, not the one named 1, which is peer 0"
    )
    assert ambiguous_peer_note(0, ("1", "2", "3")) == ""
    assert ambiguous_peer_note(1, ("0", "1", "2")) == ""
    assert ambiguous_peer_note(7, ("7", "8")) == ""
