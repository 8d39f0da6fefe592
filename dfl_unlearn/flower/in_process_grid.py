"""An in-process Flower Grid that delivers messages by calling a function."""

import itertools
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import NoReturn

from flwr.app import Message, RecordDict
from flwr.serverapp import Grid

from dfl_unlearn.errors import InvalidArgumentError, UnknownPeerError
from dfl_unlearn.flower import _compat

# A server with too few nodes polls for them every second, indefinitely.
_POLLS, _PAUSE = 4, 0.5


class LocalGrid(Grid):
    """A grid that passes messages to a function. Node ``i + 1`` is peer ``i``."""

    def __init__(
        self, peers: int, answer: Callable[[Sequence[Message]], Iterable[Message]]
    ) -> None:
        """Store N and the function that maps a batch of messages to replies."""
        self._peers, self._answer = peers, answer
        self._run = _compat.placeholder_run()
        self._names = map(str, itertools.count(1))
        self._replies: dict[str, Message] = {}
        self._lock = threading.Lock()  # a ``server_fn`` server sends from threads
        self._server: threading.Thread | None = None
        self._failure: BaseException | None = None
        self._polls, self._polled = 0, -math.inf

    @contextmanager
    def host_server(self, *, log: bool = False) -> Iterator[None]:
        """Host a server on the grid, and re-raise any failure that it swallows."""
        self._server = threading.current_thread()
        try:
            with (
                _compat.as_server_task(),
                nullcontext() if log else _compat.silence_flower_log(),
                _compat.freeze_gc(),
                _compat.intercept_client_wait(self._raise_too_few_clients),
            ):
                yield
        except Exception:
            if self._failure is None:  # otherwise this error is a consequence
                raise
        finally:
            self._server = None
        if self._failure is not None:
            raise self._failure from self._failure.__cause__

    def set_run(self, run: _compat.Run) -> None:
        """Store Flower's description of the run."""
        self._run = run

    @property
    def run(self) -> _compat.Run:
        """Flower's description of the run."""
        return self._run

    def create_message(
        self,
        content: RecordDict,
        message_type: str,
        dst_node_id: int,
        group_id: str,
        ttl: float | None = None,
    ) -> Message:
        """Return a message from the server."""
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    def get_node_ids(self) -> list[int]:
        """Return all nodes, and stop a server that waits for more."""
        if self._server is None:  # ends the thread that a failed server leaves behind
            raise _compat.RunNotRunningException
        if threading.current_thread() is self._server:
            if self._failure is not None:
                raise self._failure
            if time.monotonic() - self._polled >= _PAUSE:
                self._polls, self._polled = self._polls + 1, time.monotonic()
            if self._polls > _POLLS:
                self._raise_too_few_clients()
        return list(range(1, self._peers + 1))

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        """Process messages immediately and return their ids."""
        sent = list(messages)
        with self._lock:
            if self._failure is not None:
                raise self._failure
            self._polls = 0
            try:
                for message in sent:
                    self._register_message(message)
                for reply in self._answer(sent) if sent else ():
                    self._replies[reply.metadata.reply_to_message_id] = reply
            except BaseException as error:
                self._failure = error
                raise
        return [message.metadata.message_id for message in sent]

    def pull_messages(
        self,
        reply_to_message_ids: Iterable[str] | None = None,
        *,
        message_ids: Iterable[str] | None = None,
    ) -> list[Message]:
        """Return the replies to these messages, or to all, each once.

        Flower accepts the ids under either name.
        """
        asked = message_ids if reply_to_message_ids is None else reply_to_message_ids
        with self._lock:
            asked = list(self._replies) if asked is None else asked
            return [self._replies.pop(m) for m in asked if m in self._replies]

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> list[Message]:
        """Return the replies in the order of the messages; none times out."""
        return self.pull_messages(self.push_messages(messages))

    def _register_message(self, message: Message) -> None:
        if not 1 <= message.metadata.dst_node_id <= self._peers:
            raise UnknownPeerError(
                f"server: must write to the nodes 1 to {self._peers}, got "
                f"{message.metadata.dst_node_id}; take them from grid.get_node_ids()"
            )
        _compat.set_message_id(message, next(self._names))

    def _raise_too_few_clients(self) -> NoReturn:
        raise InvalidArgumentError(
            f"strategy: must work with {self._peers} "
            f"client{'s' * (self._peers != 1)}, got one that waits for more; use more "
            "peers, or lower min_available_nodes and similar settings"
        )
