"""
Four hospitals, one table
=========================

Train on heart disease records in their natural units, unlearn one hospital, and take a
patient's deletion request from the id to the receipt.

The data are the four files ``processed.*.data`` of UCI's Heart Disease dataset (Janosi,
Steinbrunn, Pfisterer and Detrano, 1989, doi 10.24432/C52P4X). Put them into the folder
``heart`` under ``DFL_UNLEARN_DATA``. Without them, the recipe uses synthetic records.
"""

import os
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pandas as pd

from dfl_unlearn import (
    ForgetRequest,
    PeerData,
    commit_outcome,
    load_run,
    plot,
    simulate,
    unlearn,
)

folder = Path(os.environ.get("DFL_UNLEARN_DATA", "."), "heart")
columns = ["age", "sex", "cp", "trestbps", "chol"]
columns += ["fbs", "restecg", "thalach", "exang", "oldpeak"]
# Means and deviations that stand in for published ones; do not compute them from the
# peers' records.
typical = {
    "age": (55, 10),
    "cp": (2.5, 1),
    "trestbps": (130, 20),
    "chol": (200, 100),
    "thalach": (140, 25),
}


def records(hospital):
    """Return one hospital's rows, with the label ``disease``."""
    file = folder / f"processed.{hospital}.data"
    if file.is_file():
        rows = pd.read_csv(file, header=None, na_values="?")
        return rows.iloc[:, :10].set_axis(columns, axis=1).assign(disease=rows[13] > 0)
    print(f"{file.name} not found: using synthetic records")
    z = np.random.default_rng(list(hospital.encode())).normal(size=(200, 6))
    mean, deviation = np.transpose(list(typical.values()))
    rows = pd.DataFrame(mean + deviation * z[:, :5], columns=list(typical))
    return rows.assign(disease=z @ [1, 1, 0, 0, -1, 1] > 0)


names = ["cleveland", "hungarian", "switzerland", "va"]
table = pd.concat(records(name).assign(hospital=name) for name in names)

# %%
# Train and unlearn
# -----------------
# A fifth of each hospital's rows becomes the test set, whose means and deviations
# standardize the columns. ``missing="impute"`` would keep the incomplete rows.

data = PeerData.from_table(table, "disease", peer="hospital", missing="drop")
run = simulate("ring", data, "logistic")
print(run)
print(unlearn(run, ForgetRequest.whole_peer("va"), "newton-fisher"))
plot(run, "topology", peer="va", rounds=[1]).save("hospitals.png")

# %%
# An unconditional certificate
# ----------------------------
# That certificate is conditional, because the hospital's own test rows are part of the
# statistics. Public figures remove the condition. A request for single samples does not
# need them.

data = PeerData.from_table(
    table, "disease", peer="hospital", missing="drop", statistics=typical
)
run = simulate("ring", data, "logistic")
outcome = unlearn(run, ForgetRequest.whole_peer("va"), "newton-fisher")
print(outcome)

# %%
# A deletion request
# ------------------
# These records have no ids, so the recipe makes some up. ``records`` finds a patient at
# any hospital, and the summary names the rows. After the commit, ``erase`` removes the
# remaining traces from the run's folder. The run then opens without the patient.

patients = table.assign(patient=[f"P-{k:04d}" for k in range(len(table))])
with TemporaryDirectory() as place:
    file = Path(place, "patients.csv")
    patients.to_csv(file, index=False)
    named = PeerData.from_table(
        file, "disease", peer="hospital", id="patient", missing="drop"
    )
    run = simulate("ring", named, "logistic", folder=Path(place, "study"))
    outcome = unlearn(run, ForgetRequest.records(["P-0320"]), "newton-fisher")
    print(outcome)
    print(commit_outcome(outcome).erase().receipt)

    patients[patients["patient"] != "P-0320"].to_csv(file, index=False)
    print(load_run(run.folder).data)

# %%
# New patients
# ------------
# ``transform`` standardizes new rows as the training rows were.

print(data.preprocessing.transform(table.head(2)))
