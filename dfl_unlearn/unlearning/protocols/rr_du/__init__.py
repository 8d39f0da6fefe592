"""Randomized-restart decentralized unlearning (RR-DU) by a random-walk token."""

from dfl_unlearn._moved import forward_moved_names

forward_moved_names(__name__)
