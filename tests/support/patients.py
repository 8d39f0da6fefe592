"""A table of 30 patients with four visits each, spread over three clinics."""

import numpy as np
import pandas as pd

from dfl_unlearn import PeerData

PUBLIC = {"age": (50, 10), "fat": (200, 50)}


def patients():
    z = np.random.default_rng(0).normal(size=(120, 2))
    table = pd.DataFrame(z * [9, 50] + [54, 240], columns=["age", "fat"]).round(3)
    table["ill"] = np.where(z[:, 0] > 0, "yes", "no")
    table["clinic"] = np.resize(["north", "east", "west"], 120)
    table["patient"] = [f"Patient-{k // 4:02d}" for k in range(120)]
    return table


def by_clinic(table, **options):
    return PeerData.from_table(table, "ill", peer="clinic", id="patient", **options)


def trained_id(data, k=0):
    return sorted(set(data.ids))[k]


def held_out_id(data, k=0):
    return sorted(set(patients()["patient"]) - set(data.ids))[k]
