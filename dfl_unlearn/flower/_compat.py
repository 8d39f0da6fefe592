"""The only module that uses Flower's unstable internals."""

import gc
import logging
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from dfl_unlearn._core.context_variables import temporarily_replaced
from dfl_unlearn.errors import DependencyError

try:
    from flwr.app import Message, Metadata, RecordDict
    from flwr.clientapp import ClientApp
    from flwr.server import SimpleClientManager
    from flwr.supercore.run import Run as Run
    from flwr.supercore.run import RunNotRunningException as RunNotRunningException
    from flwr.supercore.task_identity import TaskIdentity
except ImportError as error:
    raise DependencyError(
        "flwr: must be installed with the module layout of version 1.47, got "
        f"{error}; run pip install 'flwr>=1.47,<1.48'"
    ) from error

SERVER = 0  # the server's Flower node id; peer i is node i + 1
RUN = 1
_FROZEN_BY_PYTHON = 10_000  # bound on the objects the interpreter freezes by itself
_A_YEAR = 365 * 24 * 3600.0  # time to live of a message, in seconds


def as_server_task() -> AbstractContextManager[None]:
    """Temporarily take the server's task identity, which ``Message()`` reads."""
    return temporarily_replaced(TaskIdentity, _run_id=RUN, _task_id=1, _node_id=SERVER)


def silence_flower_log() -> AbstractContextManager[None]:
    """Temporarily silence Flower's logger, which has its own console handler."""
    return temporarily_replaced(logging.getLogger("flwr"), disabled=True)


@contextmanager
def freeze_gc() -> Iterator[None]:
    """Hide existing objects from ``gc.collect``, which Flower calls per client."""
    if gc.get_freeze_count() > _FROZEN_BY_PYTHON:  # frozen by someone else
        yield
        return
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()


def intercept_client_wait(refuse: Callable[[], object]) -> AbstractContextManager[None]:
    """Call ``refuse`` when a ``server_fn`` server would wait a day for clients."""

    def wait_for(self: SimpleClientManager, num_clients: int, timeout: int = 0) -> bool:
        if self.num_available() < num_clients:
            refuse()
        return True

    return temporarily_replaced(SimpleClientManager, wait_for=wait_for)


def server_message(
    content: RecordDict, peer: int, *, kind: str = "train", group: str = ""
) -> Message:
    """Return a message from the server to a peer; it needs no ``as_server_task``."""
    metadata = Metadata(
        run_id=RUN,
        message_id="",
        src_node_id=SERVER,
        dst_node_id=peer + 1,
        reply_to_message_id="",
        group_id=group,
        created_at=time.time(),
        ttl=_A_YEAR,
        message_type=kind,
    )
    return Message(metadata=metadata, content=content)  # type: ignore[call-overload,no-any-return]


def set_message_id(message: Message, name: str) -> None:
    """Set a message's id, which Flower assigns only on sending."""
    message.metadata.__dict__["_message_id"] = name


def wraps_numpy_client(app: ClientApp) -> bool:
    """Return whether an app wraps a NumPyClient, whose records have other names."""
    return app._call is not None


def has_handler(app: ClientApp, kind: str) -> bool:
    """Return whether a client app has a handler for a message type."""
    if wraps_numpy_client(app):  # a NumPyClient has no actions
        return "." not in kind
    return (kind if "." in kind else f"{kind}.default") in app._registered_funcs


def is_not_implemented(reply: RecordDict) -> bool:
    """Return whether a NumPyClient replied that it does not implement the method."""
    records = reply.config_records.items()
    return any(name.endswith("res.status") and one.get("code") for name, one in records)


def evaluate_record_name(name: str) -> str:
    """Return the name that a train message's record has in an evaluate message."""
    return name.replace("fitins.", "evaluateins.")


def placeholder_run() -> Run:
    """Return the placeholder ``Run`` of a local grid."""
    return Run.create_empty(run_id=RUN)
