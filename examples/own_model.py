"""
A custom model
==============

You can train and unlearn any PyTorch module that processes samples independently.
This example uses a small CNN on image tensors.
"""

import networkx as nx
import torch
from sklearn.datasets import load_digits
from torch import nn

from dfl_unlearn import FlatModel, ForgetRequest, PeerData, compare, simulate

pixels, labels = load_digits(return_X_y=True)
x = torch.tensor(pixels).float().view(-1, 1, 8, 8) / 16  # (samples, channels, H, W)
y = torch.tensor(labels)

torch.manual_seed(0)
test, train = torch.randperm(len(y)).tensor_split([360])
nines, others = train[y[train] == 9], train[y[train] != 9]
parts = list(others.tensor_split(6))
parts[3] = torch.cat([parts[3], nines])  # only peer 3 holds the digit 9
data = PeerData.from_tensors([(x[p], y[p]) for p in parts], test=(x[test], y[test]))

# %%
# The module returns one logit per class, and every peer starts from its weights. If you
# pass it directly to ``simulate``, guarantees are conditional, because the weights
# might depend on the data. ``saw="no_data"`` declares that they are untrained.
# :doc:`/docs/models` covers batch normalization and custom losses.

cnn = nn.Sequential(
    nn.Conv2d(1, 8, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(72, 10)
)
model = FlatModel.from_module(cnn, nn.CrossEntropyLoss(), saw="no_data")
run = simulate(nx.barabasi_albert_graph(6, 2, seed=0), data, model, rounds=100)
print(run)

# %%
# The Newton correction is only heuristic for a neural network, so compare it with the
# retrained model. :doc:`/docs/methods` lists what can be certified.

protocols = ["newton-fisher", "rr-du", "fine-tune", "retrain"]
comparison = compare(run, ForgetRequest.whole_peer(3), protocols)
print(comparison)
comparison.plot("cnn.png", size="column")

# %%
# Load peer 0's unlearned model back into the module.

cnn.load_state_dict(run.model.state_dict(comparison["newton-fisher"].state.params[0]))
print(f"test accuracy {(cnn(x[test]).argmax(dim=1) == y[test]).float().mean():.1%}")
