r"""Decentralized stochastic gradient descent (D-SGD), in both of its forms.

With local work :math:`L_i` (one or several gradient steps of peer i) and mixing matrix
W, one round is

* ``atc``, adapt then combine: :math:`x_i \leftarrow \sum_j W_{ij} L_j(x_j)`;
* ``cta``: :math:`x_i \leftarrow \sum_j W_{ij} x_j + (L_i(x_i) - x_i)`, the consensus
  form, whose local work starts from the peer's **unmixed** parameters. This differs
  from combine-then-adapt in the diffusion literature, which starts from the mixed ones.

On non-IID data neither form reaches consensus with a constant learning rate; the
disagreement is of the order of the learning rate divided by the spectral gap.

This module has the two halves around the product with W. ``Shard.complete`` in
``dfl_unlearn/engine/rounds/shard.py`` forms that product. The function ``train`` in
``tests/oracles/training.py`` is the whole algorithm as a plain loop over rounds, peers,
steps and samples, and ``tests/engine/kernels/test_kernels.py`` compares the two.

References:
    Lian et al. (2017), Can decentralized algorithms outperform centralized algorithms?
    Sayed (2014), Adaptation, learning, and optimization over networks, ch. 7.
"""

from dataclasses import dataclass

from dfl_unlearn._core import validate
from dfl_unlearn.engine.config import trainers
from dfl_unlearn.engine.trainers.interface import (
    ChunkWork,
    Form,
    Report,
    Rows,
    StatelessTrainer,
)


@trainers.register("d-sgd")
@dataclass(frozen=True, kw_only=True)
class DSgd(StatelessTrainer):
    """Decentralized SGD: local gradient steps and gossip averaging.

    ``dfl-unlearn list trainers --verbose`` says which trainers a protocol supports with
    its default settings. Some options need this trainer: ``fine-tune`` with an
    ``epsilon``, and a certified rewind of the last rounds with
    ``AtPeer(reentry="rewind_network")``. Neither ``rewind_network`` nor
    ``short-retrain`` supports private training or Flower clients.

    Attributes:
        form: ``atc`` mixes after the local steps; ``cta`` adds the local update to the
            mixed parameters.

    Example:
        >>> from dfl_unlearn import DSgd, PeerData, SimulationConfig, simulate
        >>> data = PeerData.load("digits", peers=4)
        >>> config = SimulationConfig(rounds=2, trainer=DSgd(form="cta"))
        >>> run = simulate("ring", data, "logistic", config)
        >>> run.state.round
        2
    """

    form: Form = "atc"

    def __post_init__(self) -> None:
        """Validate the settings."""
        validate.one_of(("atc", "cta"), form=self.form)

    def before(self, rows: Rows, work: ChunkWork, t: int) -> Report | None:
        """Take the local steps (atc)."""
        if self.form == "cta":
            return None
        # x_i <- L_i(x_i), in place; the shard then mixes the result.
        return work.steps(t, rows["params"], rows)

    def after(self, old: Rows, new: Rows, work: ChunkWork, t: int) -> Report | None:
        """Add the local update computed from the unmixed parameters (cta)."""
        if self.form == "atc":
            return None
        local = old["params"].clone()
        report = work.steps(t, local, new)
        # ``new`` holds sum_j W_ij x_j, to which L_i(x_i) - x_i is added.
        new["params"].add_(local.sub_(old["params"]))
        return report
