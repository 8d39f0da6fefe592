"""Peers by the names of their vertices."""

import pytest

from dfl_unlearn._core.peer_names import format_peer, peer_labels
from dfl_unlearn._core.roster import Position, Roster
from dfl_unlearn.errors import UnknownPeerError

FRIENDS = ("alice", "bob", "José", "bob's", "4")


def test_a_peer_is_called_by_its_name():
    assert format_peer(("0", "1"), 1) == "peer 1"
    assert format_peer(FRIENDS, 1) == "peer bob"
    assert format_peer(("1", "2"), 0) == "peer 1"
    assert format_peer(("a\x1b[31m", "b"), 0) == "peer a[31m"


def test_only_networks_with_names_of_their_own_have_names():
    assert peer_labels(("0", "1", "2")) == ["", "", ""]
    assert peer_labels(("1", "2", "3")) == ("1", "2", "3")


def test_a_name_is_found_in_either_form_of_its_accents():
    assert Roster(FRIENDS).index("bob") == 1
    assert Roster(FRIENDS).index("Jos\u0065\u0301") == 2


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
        Roster(FRIENDS).index(name)


def test_a_name_that_two_peers_have_is_refused_with_their_numbers():
    with pytest.raises(UnknownPeerError, match=r"shared by .* \[0, 2\];"):
        Roster(("ann", "bob", "ann")).index("ann")


def test_peers_without_names_are_said_to_have_numbers_only():
    assert Roster(("0", "1")).index("1") == 1
    with pytest.raises(UnknownPeerError, match=r"in 0\.\.1, got 'bob'.*have no names"):
        Roster(("0", "1")).index("bob")


@pytest.mark.parametrize(
    ("names", "found", "unknown"),
    [
        ("0 1 2", {0: 0, 2: 2}, [-1, 3]),
        ("a b c", {0: 0, 2: 2}, [-1, 3]),
        ("1 2 3", {1: 0, 3: 2}, [0, 4]),
        ("2 0 1", {2: 0, 0: 1}, [3]),
        ("01 02 -4.0", {1: 0, -4: 2}, [0]),
        ("1 2 3 new", {1: 0, 3: 2}, [0]),  # a join changes no number's meaning
        ("a 7 c", {0: 0, 7: 1, 2: 2}, [1]),
    ],
)
def test_an_integer_is_a_name_if_the_names_are_integers(names, found, unknown):
    roster = Roster(tuple(names.split()))
    assert {number: roster.index(number) for number in found} == found
    for number in unknown:
        with pytest.raises(UnknownPeerError, match=f"got {number};"):
            roster.index(number)
    for position in range(len(roster.names)):
        assert roster.index(roster.key(position)) == position
        assert roster.index(roster.parse(roster.names[position])) == position


def test_a_position_is_never_taken_for_a_name():
    hospitals = Roster(("1", "2", "3"))
    second = hospitals.index(2)
    assert hospitals.index(second) == hospitals.index(Position(1)) == 1
    assert Roster(("2", "3", "1")).index(second) == 0
    assert Roster.anonymous(4).index(second) == 1
