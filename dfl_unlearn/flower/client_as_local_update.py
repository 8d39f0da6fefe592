"""A Flower ClientApp as the simulator's local update.

The simulator sees only the app's input and output. The steps are therefore not
``known``, which disables every bound derived from the training steps. A reply must
report the number of samples that its peer still holds. Whatever cannot be checked is an
assumption (``trusted``), which makes retraining guarantees conditional.
"""

import logging
import math
import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from importlib import import_module
from typing import Any, ClassVar

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict
from flwr.clientapp import ClientApp
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig, foreign
from dfl_unlearn.engine.failures.byzantine import LabelFlip
from dfl_unlearn.errors import (
    AppError,
    DataMismatchError,
    InvalidArgumentError,
    MissingInputError,
    UnsupportedModelError,
)
from dfl_unlearn.flower import _compat
from dfl_unlearn.flower import client_calls as calls
from dfl_unlearn.flower.array_layout import ArrayLayout, shared_names
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.rng import RngTree

_log = logging.getLogger(__name__)

_DESCRIPTIVE = ("epochs", "steps", "batch_size", "learning_rate")


@foreign.register("app")
@dataclass(frozen=True, kw_only=True)
class AppSteps(LocalSteps):
    """Local steps executed by a Flower app: one ``train`` message per peer and round.

    Peer i is the app's ``partition-id`` i. The settings of ``LocalSteps`` are not sent
    to the app. ``epochs``, ``steps``, ``batch_size`` and ``learning_rate`` only
    describe it, for costs, simulated time and protocols that take their own steps; the
    others must stay at their defaults.

    Arrays that the app does not send back stay untrained. Gradient tracking,
    asynchronous trainers, label flipping, and the influence modes ``exact`` and
    ``norm_bound`` are not supported. Import the app yourself before resuming a run; Ray
    workers must be able to import it too.

    Certificates reach at best these statuses:

    * ``retrain`` is ``certified_conditional``, with epsilon 0.
    * ``fast-retrain`` on a strongly convex model is ``exact``, and ``newton-fisher``
      with ``recovery_rounds=0`` on a convex model is ``certified``. Both refer to the
      loss of the model given to ``simulate``, rather than the app's.
    * ``newton-fisher`` with recovery rounds, ``noisy-fine-tune``, ``rr-du`` and
      ``certified-removal`` are ``certified_conditional``.
    * ``at-peer`` with ``r2d`` is ``heuristic``.
    * ``at-peer`` with ``reentry="rewind_network"``, ``fine-tune`` with ``epsilon``,
      ``dp-gossip`` and ``langevin`` are rejected, because their proofs assume plain
      SGD.

    Attributes:
        app: The ClientApp as ``pyproject.toml`` names it: ``"package.module:app"``.
        config: Sent with every message, together with ``server-round``.
        run_config: The app's ``context.run_config``.
        peers: The app's ``num-partitions``; None is the number of peers.

    Example:
        >>> import sys
        >>> from flwr.clientapp import ClientApp
        >>> from dfl_unlearn import AppSteps, SimulationConfig
        >>> sys.modules["__main__"].client = ClientApp()  # a global of your script
        >>> steps = AppSteps(app="__main__:client", config={"lr": 0.1})
        >>> config = SimulationConfig(rounds=2, local=steps)
    """

    app: str
    config: Mapping[str, Any] = field(default_factory=dict, hash=False)
    run_config: Mapping[str, Any] = field(default_factory=dict, hash=False)
    peers: int | None = None
    epochs: float | None = 1.0

    known: ClassVar[bool] = False

    def __post_init__(self) -> None:
        """Validate the fields and import the app, unless its name came from a file."""
        super().__post_init__()
        if not isinstance(self.app, str) or not re.fullmatch(r"\w[\w.]*:\w+", self.app):
            raise InvalidArgumentError(
                f"app: must be 'module:name', got {validate.safe_repr(self.app)}; copy "
                "clientapp from pyproject.toml, or write '__main__:app' in a script"
            )
        if self.peers is not None:
            validate.integer(peers=self.peers, at_least=1)
        for name in ("config", "run_config"):
            object.__setattr__(self, name, _validated_config(name, getattr(self, name)))
        plain = LocalSteps()
        for name in (each.name for each in fields(plain)):
            if name not in _DESCRIPTIVE and getattr(self, name) != getattr(plain, name):
                raise InvalidArgumentError(
                    f"{name}: must stay at its default where an app takes the steps, "
                    f"got {validate.safe_repr(getattr(self, name))}; pass it to the "
                    "app in config or run_config"
                )
        if not isinstance(self.app, _StoredAppName):
            _load_client_app(self.app)

    @classmethod
    def stored(cls, *, app: str, **others: Any) -> AppSteps:
        """Return the steps stored in a run folder; they never import their app."""
        return cls(app=_StoredAppName(app), **others)

    @property
    def trusted(self) -> Assumption:
        """The assumption that a retraining guarantee depends on."""
        return Assumption(
            name="app that takes the local steps",
            value=str(self.app),
            source="assumed",
            state="unknown",
            note="it reads only the samples that its peer still holds, and retains "
            "nothing of others between calls; only its num-examples was checked",
        )

    def check(self, config: SimulationConfig) -> None:
        """Reject settings that need access to the app's internals.

        Args:
            config: The simulation's configuration.

        Raises:
            InvalidArgumentError: If it has such a setting.
        """
        gradients = config.private or config.trainer.form == "gradient_tracking"
        flips = any(isinstance(each, LabelFlip) for each in config.faults.models)
        for applies, got, remedy in (
            (gradients, f"trainer={type(config.trainer).__name__}", "use d-sgd"),
            (config.peer_weighting == "size", "peer_weighting='size'", "use 'updates'"),
            (flips, "faults that flip labels", "flip them in the app"),
            (config.kernel == "probe", "kernel='probe'", "leave it out"),
            (
                config.device != "cpu",
                f"device={config.device!r}",
                "choose it in the app",
            ),
        ):
            if applies:
                raise InvalidArgumentError(
                    "config: must leave data and gradients to the app that takes the "
                    f"steps, got {got}; {remedy}"
                )

    def taker(self, model: FlatModel, peers: int) -> _AppCaller:
        """Return the app's caller; see ``engine.kernels.interface.ExternalSteps``."""
        if self.peers is not None:
            why = "every peer needs a partition of the app"
            validate.integer(peers=self.peers, at_least=peers, why=why)
        return _AppCaller(self, model, self.peers or peers)


class _AppCaller:
    """Sends a peer's parameters to the app and overwrites them with the reply."""

    def __init__(self, steps: AppSteps, model: FlatModel, partitions: int) -> None:
        self._steps, self._model, self._partitions = steps, model, partitions
        self._app = _load_client_app(steps.app)
        self._layout: ArrayLayout | None = None
        self._warned = self._warned_of_part = False

    def __call__(
        self, row: Tensor, *, t: int, peer: int, keep: NDArray[np.bool_], rng: RngTree
    ) -> float:
        # A persistent context could carry forget samples past a request, and
        # checkpoints do not store it.
        context = calls.build_client_context(
            peer,
            self._partitions,
            run_config=self._steps.run_config,
            forget=np.flatnonzero(~keep).tolist(),
        )
        state = self._model.state_dict(row)
        content = self._build_content(state, t)
        sent = calls.extract_model_record(calls.copy_records(content), "the peer")[1]
        message = _compat.server_message(content, peer, group=str(t + 1))
        reply = calls.call_client_app(self._app, message, context, rng=rng, round=t + 1)
        figures = calls.extract_metrics(reply)
        _check_sample_count(figures.get(calls.EXAMPLES), keep, peer)
        row.copy_(self._parameters_from_reply(reply, sent, list(state), f"peer {peer}"))
        if not self._warned and (written := set(context.state) - {calls.STATE}):
            self._warned = True
            _log.warning(
                "app: wrote %s into context.state, which is empty again at its next "
                "step; flower.run_app keeps it",
                validate.safe_repr(sorted(written)),
            )
        return next((v for k, v in figures.items() if "loss" in k.lower()), math.nan)

    def _build_content(self, state: Mapping[str, Tensor], t: int) -> RecordDict:
        """Build the message content that Flower sends to this style of client."""
        names = "arrays", "config"
        if _compat.wraps_numpy_client(self._app):
            names = "fitins.parameters", "fitins.config"
            state = {str(i): value for i, value in enumerate(state.values())}
        arrays = ArrayRecord({k: Array(value.numpy()) for k, value in state.items()})
        self._layout = self._layout or ArrayLayout.of(arrays)
        config = ConfigRecord({**self._steps.config, "server-round": t + 1})
        return calls.copy_records({names[0]: arrays, names[1]: config})

    def _parameters_from_reply(
        self, reply: RecordDict, sent: ArrayRecord, names: list[str], sender: str
    ) -> Tensor:
        """Return the parameters in a reply, shape ``(P,)``; others stay as sent."""
        layout = self._layout
        assert layout is not None
        arrays = calls.extract_model_record(reply, sender)[1]
        if shared := shared_names(sent, arrays):
            own = {other: arrays[name] for name, other in shared.items()}
            self._warn_if_untrained(
                [name for name, key in zip(names, sent, strict=True) if key not in own]
            )
            arrays = ArrayRecord({**sent, **own})
        read = layout.read(arrays, sender)
        values = map(torch.from_numpy, layout.named(*read).values())
        try:
            return self._model.from_state_dict(dict(zip(names, values, strict=True)))
        except InvalidArgumentError as error:
            raise UnsupportedModelError(
                f"app: must change trained parameters only, got other buffers or "
                f"frozen or tied weights from {sender}; use batch_norm='train', or "
                "flower.run_app, which averages all arrays"
            ) from error

    def _warn_if_untrained(self, missing: list[str]) -> None:
        """Warn once about trainable parameters that the app does not send back."""
        names = [name for name in missing if name in self._model.segments]
        if names and not self._warned_of_part:
            self._warned_of_part = True
            _log.warning(
                "app: does not send %s, so these stay untrained; for personal layers "
                "send them and name them in local_layers, or use flower.run_app",
                validate.safe_repr(names),
            )


def _check_sample_count(told: float | None, keep: NDArray[np.bool_], peer: int) -> None:
    """Reject a reply whose sample count differs from the peer's retain set."""
    if told == keep.sum():
        return
    if told is None:
        remedy = "put their number into the reply's MetricRecord"
    elif keep.all():
        remedy = (
            "count samples, not batches, and pass flower.peer_data the data that the "
            "app loads"
        )
    else:
        remedy = "let it read them through flower.kept(dataset, context)"
    raise DataMismatchError(
        f"app: must train on the {keep.sum()} samples that peer {peer} holds, got "
        f"{calls.EXAMPLES}={told}; {remedy}"
    )


class _StoredAppName(str):
    """An app name read from a file; it is untrusted and never triggers an import."""

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        """Allow a worker to import the app only if the user imported it here."""
        imported = self.partition(":")[0] in sys.modules
        return str if imported else _StoredAppName, (str(self),)


def _load_client_app(name: str) -> ClientApp:
    """Return the app of that name."""
    home, _, attribute = name.partition(":")
    if isinstance(name, _StoredAppName) and home not in sys.modules:
        raise MissingInputError(
            f"app: must be imported before a stored run trains with it, got the name "
            f"{validate.safe_repr(str(name))} alone; import its module if you trust it"
        )
    try:
        module = sys.modules.get(home) or import_module(home)
    except Exception as error:
        raise AppError(
            f"app: {validate.safe_repr(home)} must be importable, got "
            f"{calls.summarize_exception(error)}; install the app by pip install -e "
            "FOLDER"
        ) from error
    app = vars(module).get(attribute)
    if not isinstance(app, ClientApp):
        got = "nothing" if app is None else f"a {type(app).__name__}"
        raise InvalidArgumentError(
            f"app: must name a ClientApp, got {got} as "
            f"{validate.safe_repr(str(name))}; copy clientapp from pyproject.toml"
        )
    return app


def _validated_config(name: str, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of settings that fit in both a message and a manifest."""
    validate.of_type(Mapping, why="e.g. {'lr': 0.1}", **{name: given})
    found = {k: list(v) if isinstance(v, list | tuple) else v for k, v in given.items()}
    for key, value in found.items():
        values = value if isinstance(value, list) else [value]
        plain = all(
            isinstance(v, int | str) or (isinstance(v, float) and math.isfinite(v))
            for v in values
        )
        if not isinstance(key, str) or not plain or len(set(map(type, values))) > 1:
            raise InvalidArgumentError(
                f"{name}: must map names to finite numbers, strings or lists of one "
                f"type, got {validate.safe_repr({key: value})}; convert it"
            )
    return found
