"""
Your own data
=============

Give every peer its arrays, or give one table with a column that says whose each row is.
"""

import numpy as np
import pandas as pd
from sklearn.datasets import make_classification

from dfl_unlearn import ForgetRequest, PeerData, plot, simulate, unlearn

x, y = make_classification(1500, 8, n_informative=6, class_sep=2, random_state=0)

# %%
# Arrays per peer
# ---------------
# One pair of inputs and labels for each peer, of any sizes, and test rows that nobody
# trains on. A PyTorch ``Dataset`` or ``DataLoader`` can stand for a pair.

parts = np.split(np.arange(1200), [100, 400, 600])
data = PeerData.from_tensors([(x[p], y[p]) for p in parts], test=(x[1200:], y[1200:]))
print("rows per peer:", data.sizes)

# %%
# One table
# ---------
# A pandas frame, or the path of a CSV or Parquet file. If no column names the peers,
# ``peers=30, partition="dirichlet"`` deals the rows.

table = pd.DataFrame(x).add_prefix("marker ")
table["finding"] = np.where(y == 1, "ill", "healthy")
table["clinic"] = np.resize(["north", "east", "south", "west"], len(table))

data = PeerData.from_table(table, label="finding", peer="clinic")
run = simulate("ring", data, "logistic", rounds=100)
print(run)
plot(run, "topology", peer="east", rounds=[1]).save("clinics.png")

# %%
# A request counts rows within their peer: these are the first twenty of one clinic.
# Do not scale features by statistics of rows that may have to go, since no protocol
# removes that trace (:doc:`/docs/sharp-edges`).

request = ForgetRequest.samples("east", indices=range(20))
print(unlearn(run, request, "newton-fisher"))
