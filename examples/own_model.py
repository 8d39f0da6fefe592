"""
Your own model
==============

Any PyTorch module that treats each row by itself can be trained by gossip and made to
forget. Here it is a small CNN, on images that come as tensors.
"""

import networkx as nx
import torch
from sklearn.datasets import load_digits
from torch import nn

from dfl_unlearn import FlatModel, ForgetRequest, PeerData, compare, simulate

pixels, labels = load_digits(return_X_y=True)
x = torch.tensor(pixels).float().view(-1, 1, 8, 8) / 16  # rows, channels, height, width
y = torch.tensor(labels)

torch.manual_seed(0)
test, train = torch.randperm(len(y)).tensor_split([360])
nines, others = train[y[train] == 9], train[y[train] != 9]
parts = list(others.tensor_split(6))
parts[3] = torch.cat([parts[3], nines])  # only peer 3 has ever seen a nine
data = PeerData.from_tensors([(x[p], y[p]) for p in parts], test=(x[test], y[test]))

# %%
# The module returns one logit per class, and every peer starts from its weights.
# ``simulate`` takes it as it is, but cannot know where these weights come from, and
# makes claims conditional. ``saw="no_data"`` states that they are untrained.
# :doc:`/docs/inputs` covers batch normalization, losses and optimizers of your own.

cnn = nn.Sequential(
    nn.Conv2d(1, 8, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(72, 10)
)
model = FlatModel.from_module(cnn, nn.CrossEntropyLoss(), saw="no_data")
run = simulate(nx.barabasi_albert_graph(6, 2, seed=0), data, model, rounds=100)
print(run)

# %%
# With hidden layers Newton's correction has no proof, and its claim says so. Judge it
# by the retrained network. :doc:`/docs/methods` says what can be certified.

protocols = ["newton-fisher", "rr-du", "fine-tune", "retrain"]
comparison = compare(run, ForgetRequest.whole_peer(3), protocols)
print(comparison)
comparison.plot("cnn.png", size="column")

# %%
# Take peer 0's corrected model back into your module.

cnn.load_state_dict(run.model.state_dict(comparison["newton-fisher"].state.params[0]))
print(f"test accuracy {(cnn(x[test]).argmax(dim=1) == y[test]).float().mean():.1%}")
