"""Speed-up of a sweep of 200 small cases on two one-core nodes over one node.

The nodes are network namespaces on this machine, each pinned to a core, so the script
needs root. The head and the driver share those cores. A time covers all of
``run_sweep``: joining, starting workers, planning and writing the tables.

    sudo python benchmarks/cluster_sweep.py
"""

import argparse
import os
import statistics
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from namespace_cluster import ADDRESS, NamespaceCluster
from tables import write_table

SWEEP = """
import sys, time
from dfl_unlearn import Sweep, failed_cases, run_sweep

base = {
    "topology": {"use": "ring", "n": 8},
    "data": {"use": "digits"},
    "training": {"rounds": 50},
    "forget": [{"kind": "peer", "peer": 1}],
    "unlearning": [{"use": "fine-tune"}],
}
sweep = Sweep(base=base, axes={}, seeds=range(int(sys.argv[2])))
began = time.perf_counter()
run_sweep(sweep, sys.argv[1], None, ray_allow_remote=True)
print(time.perf_counter() - began)
assert not failed_cases(sys.argv[1])
"""


def seconds(cluster: NamespaceCluster, folder: str, cases: int) -> float:
    """Return the duration of one sweep on the nodes that are running."""
    code, output = cluster.run("-c", SWEEP, folder, cases, RAY_ADDRESS=ADDRESS)
    if code:
        raise SystemExit(output)
    return float(output.split()[-1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", type=int, default=200)
    parser.add_argument("--repeats", type=int, default=3)
    args = parser.parse_args()
    cores, rows = sorted(os.sched_getaffinity(0)), []
    for _ in range(args.repeats):
        with NamespaceCluster() as cluster:
            row = {}
            for k, name in ((1, "one"), (2, "two")):
                cluster.start(k, core=cores[k - 1])
                row[name] = seconds(cluster, name, args.cases)
            rows.append(row | {"ratio": row["one"] / row["two"]})
            print(
                "one node {one:.1f} s, two {two:.1f} s: {ratio:.2f}".format(**rows[-1])
            )
    print(f"median speed-up {statistics.median(row['ratio'] for row in rows):.2f}")
    write_table("cluster_sweep", rows)


if __name__ == "__main__":
    main()
