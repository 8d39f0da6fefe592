"""What a trainer adds to the members that all trainers have, as one record."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn._core.hooks import Hook, declared_names, flag, function

if TYPE_CHECKING:
    from dfl_unlearn.rng import RngTree


@dataclass(frozen=True, kw_only=True)
class PrivateSteps:
    """The parameters of a DP-SGD step, which protects each individual sample.

    The step includes each of the peer's n stored samples independently with probability
    ``rate`` (Poisson subsampling) and clips every included gradient to ``clip_norm``.
    It adds noise with standard deviation ``noise_multiplier * clip_norm`` per
    coordinate to the *sum*, even if the batch is empty, and divides by ``rate * n``,
    which is public. ``clip_norm`` and ``noise_multiplier`` are positive, and ``rate``
    is in (0, 1].
    """

    clip_norm: float
    noise_multiplier: float
    rate: float


@dataclass(frozen=True)
class TrainerSupport:
    """The optional members of a trainer, which it defines as plain attributes.

    An attribute of another type than the one below is an ordinary hyperparameter.

    * ``combine(heard, t)``: aggregates a ``ReceivedMessages`` to shape ``(k, P)`` in
      place of the matrix product; called for every mixed vector of peers that receive a
      message.
    * ``message_bytes(size, item_size)``: the payload of one message, if that is not all
      of ``mixed``.
    * ``numbers``: names of the ``slots`` that are scalars, shape ``(k, 1)``.
    * ``participants(rng, n, t)``: the mask, shape ``(N,)``, of the peers that train in
      round t. Only their work counts, and a server exchanges models only with them, so
      ``before`` must train through ``work.sampled_steps``.
    * ``check_network(topology)``: raises if it cannot train on that topology.
    * ``network(topology)``: maps a round's topology to the ``Topology`` whose weights
      it mixes with. ``weight_policy="push_sum"`` then only makes senders keep
      undelivered weight; the trainer tracks the mass itself.
    * ``private`` (``PrivateSteps``): its rounds spend privacy budget in the run's
      ledger, and it trains only through ``ChunkWork.dp_sgd_step``.
    * ``calibrate_noise(config)``: the settings with a target ε replaced by its noise.
    * ``gossips_when_idle``: True if ``before`` and ``after`` also take effect at peers
      that are slow or down; their steps then change nothing and their gradients are 0.
      Otherwise all effects of the two on such peers are undone.
    * ``ignores_weights``: True if it refuses a topology with its own mixing weights.
    * ``linear``: False if its messages are not linear in the models, so that influence
      cannot be traced through them.
    * ``goes_on``: False if training cannot continue from the peers' state alone.
    * ``per_class``: True if the statistics of a closed-form solution are kept by class.
    * ``trusted`` (``Assumption``): what a guarantee assumes about foreign code in it.
    * ``backend()``: the ``Backend`` that runs its rounds in place of the engine's.
    """

    _owner: object

    combine = function()
    message_bytes = function()
    participants = function()
    check_network = function()
    network = function()
    private = Hook[PrivateSteps | None](PrivateSteps, None)
    calibrate_noise = function()
    gossips_when_idle = flag()
    ignores_weights = flag()
    linear = flag(default=True)
    goes_on = flag(default=True)
    per_class = flag()
    trusted = Hook[Assumption | None](Assumption, None)
    backend = function()

    @property
    def numbers(self) -> frozenset[str]:
        """The slots that hold one scalar per peer."""
        slots = tuple(getattr(self._owner, "slots", ()))
        return declared_names(self._owner, "numbers", slots) or frozenset()

    def members(self, names: list[str]) -> dict[str, Any]:
        """Return those of the named members that it has."""
        return {x: getattr(self._owner, x) for x in names if hasattr(self._owner, x)}


def round_participants(
    draw: Callable[..., Any] | None, rng: "RngTree", n: int, t: int
) -> NDArray[np.bool_]:
    """Return the mask of the peers that train in round t, given ``participants``."""
    sampled: NDArray[np.bool_] = draw(rng, n, t) if draw else np.ones(n, dtype=np.bool_)
    return sampled
