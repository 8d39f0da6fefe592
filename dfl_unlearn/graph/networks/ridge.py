r"""Ridge regression on the propagated features of a linear GNN.

GraphEditor (Cong and Mahdavi, 2022) unlearns from linear GNNs without training; only
its abstract was read, and the algebra here is standard. With the rows H = [P^L X, 1] of
the training nodes and their one-hot labels Y, in float64,

    W = argmin ||H W - Y||^2 + lambda ||W||^2 = M B,  M = (H'H + lambda I)^-1, B = H'Y.

Subtracting a row from H'H would leave a rounding error that grows with its size, so
``graph-editor`` rebuilds the sums from the retain set.
"""

from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from scipy.linalg import cho_factor, cho_solve
from torch import Tensor
from torch.nn import functional as F

from dfl_unlearn._core import validate
from dfl_unlearn.errors import NumericalError
from dfl_unlearn.graph.networks.models import Gat, GraphModel, Sgc
from dfl_unlearn.rng import RngTree

_RELATIVE_PENALTIES = np.logspace(-3, 2, 11)  # times the mean eigenvalue of H'H

Array = NDArray[np.float64]


@dataclass(frozen=True, kw_only=True)
class Ridge:
    """Recipe that fits a linear GNN exactly, by least squares on one-hot labels.

    Attributes:
        penalty: lambda > 0; it also applies to the biases.
        temperature: Factor on the scores that makes their softmax informative.
    """

    penalty: float = 1e-2
    temperature: float = 8.0

    def __post_init__(self) -> None:
        """Check the fields."""
        validate.number(penalty=self.penalty, temperature=self.temperature, above=0)

    def solve(
        self, model: GraphModel, rng: RngTree
    ) -> tuple[Tensor, dict[str, Tensor]]:
        """Return a linear GNN's float64 parameters and the state that methods need."""
        state = ridge_sufficient_statistics(model, self)
        return self.params(model, state.solution()), state.tensors()

    def params(
        self, model: GraphModel, solution: Array, params: Tensor | None = None
    ) -> Tensor:
        """Return parameters with a solution as last layer; see ``params_with_head``."""
        return params_with_head(model, self.temperature * solution, params)


@dataclass(frozen=True, kw_only=True, eq=False)
class RidgeState:
    """Sufficient statistics of the fit; private, as they derive from the data.

    ``gram`` is H'H ``(d, d)``, ``cross`` H'Y ``(d, C)``, and ``penalty`` lambda.
    """

    gram: Array
    cross: Array
    penalty: float

    def solution(self) -> Array:
        """Return W, shape ``(d, C)``."""
        matrix = self.gram + self.penalty * np.eye(len(self.gram))
        try:
            factor = cho_factor(matrix)
        except (np.linalg.LinAlgError, ValueError) as error:
            raise NumericalError(
                "penalty: must let the normal equations be solved in float64, got "
                f"{self.penalty:g}, which the features are too large for; scale them, "
                "or raise it"
            ) from error
        return np.asarray(cho_solve(factor, self.cross))

    def cross_validated(self, rows: int) -> Array:
        """Return W for the penalty that generalized cross-validation chooses.

        It minimizes ||H W - Y||^2 / (n - df)^2 for n ``rows``, where df is the trace of
        the hat matrix. Both follow from the sums, since one-hot rows give ||Y||^2 = n.
        """
        values, vectors = np.linalg.eigh(self.gram)
        values = values.clip(min=0)
        cross = vectors.T @ self.cross
        energy = np.square(cross).sum(axis=1)

        def criterion(penalty: float) -> float:
            # With eigenvalues s: ||Y||^2 - sum_k |b_k|^2 (s_k + 2 p) / (s_k + p)^2.
            error = rows - energy @ ((values + 2 * penalty) / (values + penalty) ** 2)
            freedom = (values / (values + penalty)).sum()
            return float(error / (rows - freedom) ** 2)

        penalty = min(_RELATIVE_PENALTIES * (values.mean() or 1.0), key=criterion)
        return np.asarray(vectors @ (cross / (values + penalty)[:, None]))

    def tensors(self) -> dict[str, Tensor]:
        """Return the state as named tensors, float64."""
        named = {"gram": self.gram, "cross": self.cross}
        return {name: torch.from_numpy(value) for name, value in named.items()}


def last_layer_inputs(model: GraphModel, params: Tensor | None = None) -> Array:
    """Return the input features H of the GNN's last layer, shape ``(N, d + 1)``.

    They are ``[P^L X, 1]`` for SGC, ``[P relu(hidden), 1]`` for a GCN, and
    ``[mean of elu(hidden), 1]`` over a node and its neighbours for a GAT with uniform
    attention. The constant is omitted if the GNN has no bias.
    """
    graph = model.graph
    if isinstance(model.backbone, Sgc):
        rows = graph.propagated(model.backbone.layers)
        if not model.backbone.bias:
            return rows
    else:
        assert params is not None
        with torch.no_grad():
            hidden = model.layers(params.double())[0]
        if isinstance(model.backbone, Gat):
            values = F.elu(hidden).numpy()
            rows = (graph.adjacency @ values + values) / (graph.degree + 1)[:, None]
        else:
            rows = graph.normalized @ hidden.relu().numpy()
    return np.column_stack([rows, np.ones(graph.n)])


def one_hot_node_labels(model: GraphModel) -> Array:
    """Return the one-hot labels of all nodes, shape ``(N, C)``."""
    return np.eye(model.graph.num_classes)[model.graph.y]


def ridge_sufficient_statistics(
    model: GraphModel, recipe: Ridge, params: Tensor | None = None
) -> RidgeState:
    """Return the ridge statistics of the training nodes; see ``last_layer_inputs``."""
    train = model.graph.train
    rows, classes = (
        last_layer_inputs(model, params)[train],
        one_hot_node_labels(model)[train],
    )
    return RidgeState(
        gram=rows.T @ rows, cross=rows.T @ classes, penalty=recipe.penalty
    )


def params_with_head(
    model: GraphModel, head: Array, params: Tensor | None = None
) -> Tensor:
    """Return the parameters, ``(P,)``, with the last layer set to ``head``, ``(d, C)``.

    ``params`` supplies the other layers; without it (a linear GNN) the result is
    float64. A GAT's last layer gets uniform attention, because attention depends on the
    layer's weights and cannot be preserved when they change.
    """
    weights = torch.from_numpy(head)
    flat = torch.zeros(model.size).double() if params is None else params.clone()
    names = list(model.segments)
    last = names[-1].split(".")[0]
    named = model.named(flat)
    weight = named[f"{last}.lin.weight"]
    width = weight.shape[1]
    weight.copy_(weights[:width].T)
    if f"{last}.bias" in named:
        named[f"{last}.bias"].copy_(weights[width])
    for name in ("att_src", "att_dst"):
        if f"{last}.{name}" in named:
            named[f"{last}.{name}"].zero_()
    return flat
