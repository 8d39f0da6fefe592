"""Data that each earlier release read in its own way, as a program builds them.

``python given_tables.py RELEASE``, with that release on the path, writes its runs into
the current folder. ``given_tables.tar.xz`` holds them.
"""

import sys
from pathlib import Path

import numpy as np
import pandas as pd

import dfl_unlearn as dfl

LISTS = [[29, 2, 17, 5, 11, 8], [34, 4, 31, 23], [9, 7, 20, 36, 3]]


def patients(shift):
    return pd.DataFrame(
        {
            "dose": 40.0 + np.arange(48) * 7 % 19 + shift,
            "ward": ["1", "2", "7"] * 16,
            "code": ["0x0A", "0x1F", "0x0A", "0x33"] * 12,
            "site": ["01"] * 22 + ["02"] * 16 + ["03"] * 10,
            "ill": [0, 1] * 24,
        }
    )


def frame(shift=0):
    return dfl.PeerData.from_table(patients(shift), "ill", peer="site", one_hot=True)


def file(shift=0):
    patients(shift).to_csv("patients.csv", index=False)
    return dfl.PeerData.from_table("patients.csv", "ill", peer="site", one_hot=True)


def listed_rows(shift=0):
    table, options = patients(shift)[["dose", "ill"]], {"lists": LISTS}
    return dfl.PeerData.from_table(
        table, "ill", peers=3, partition="lists", partition_options=options
    )


def listed_digits(shift=0):
    lists = [[row + shift for row in rows] for rows in LISTS]
    return dfl.PeerData.load("digits", peers=3, partition="lists", lists=lists)


def label_as_header(shift=0):
    rows = (f"{7 * k % 23 + shift}.5,{'spam' if k % 2 else 'ham'}" for k in range(40))
    Path("mail.csv").write_text("length,spam\n" + ",\n".join(rows) + ",\n")
    return dfl.PeerData.from_table("mail.csv", "spam", peers=3)


RUNS = {
    "0.1.0": (frame, file, listed_rows),
    "0.2.0": (file, listed_rows, listed_digits),
    "0.6.0": (label_as_header,),
}

if __name__ == "__main__":
    for build in RUNS[sys.argv[1]]:
        data = build()
        config = dfl.SimulationConfig(rounds=2)
        place = f"{sys.argv[1]}-{build.__name__}"
        ring = dfl.load_topology("ring", n=3)
        dfl.simulate(ring, data, "logistic", config, folder=place)
