"""The privacy ledger: a durable record of every release and its privacy cost."""

from dfl_unlearn._moved import forward_moved_names

forward_moved_names(__name__)
