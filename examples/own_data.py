"""
Custom data
===========

Pass one pair of arrays per peer, or one table with a column that names the peer.
"""

import numpy as np
import pandas as pd
from sklearn.datasets import make_classification

from dfl_unlearn import ForgetRequest, PeerData, plot, simulate, unlearn

x, y = make_classification(1500, 8, n_informative=6, class_sep=2, random_state=0)

# %%
# Arrays per peer
# ---------------
# Give one pair of inputs and labels per peer, of any size, and a common test set. A
# PyTorch ``Dataset`` or ``DataLoader`` can replace a pair.

parts = np.split(np.arange(1200), [100, 400, 600])
data = PeerData.from_tensors([(x[p], y[p]) for p in parts], test=(x[1200:], y[1200:]))
print("samples per peer:", data.sizes)

# %%
# One table
# ---------
# The table is a pandas data frame, or the path of a CSV or Parquet file. If no column
# names the peers, split the samples with ``peers=30, partition="dirichlet"``.

table = pd.DataFrame(x).add_prefix("marker ")
table["finding"] = np.where(y == 1, "ill", "healthy")
table["clinic"] = np.resize(["north", "east", "south", "west"], len(table))

data = PeerData.from_table(table, label="finding", peer="clinic")
run = simulate("ring", data, "logistic", rounds=100)
print(run)
plot(run, "topology", peer="east", rounds=[1]).save("clinics.png")

# %%
# Indices in a request are local to the peer, so this unlearns one clinic's first twenty
# samples. Do not scale features with statistics of the training samples, because no
# protocol removes that dependence (:doc:`/docs/sharp-edges`).

request = ForgetRequest.samples("east", indices=range(20))
print(unlearn(run, request, "newton-fisher"))
