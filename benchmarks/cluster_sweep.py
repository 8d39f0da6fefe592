"""Speed-up of a sweep of 200 small cases on two one-core nodes over one node.

The nodes are network namespaces on this machine, each pinned to a core, so the script
needs root. It uses two cores, and the head and the driver need their share of them.
There are therefore two baselines with one node:

- ``one core``: the head and the driver share the node's core, as on a single machine.
- ``spare core``: they also have the second core. This understates the speed-up, since
  both sides then use two cores.

A time covers all of ``run_sweep``: joining, starting workers, planning and the tables.

    sudo python benchmarks/cluster_sweep.py
"""

import argparse
import os
import statistics
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))

from namespace_cluster import ADDRESS, NamespaceCluster
from tables import write_table

SWEEP = """
import sys, time
from dfl_unlearn import Sweep, failed_cases, run_sweep

base = {
    "topology": {"use": "ring", "n": 8},
    "data": {"use": "digits"},
    "training": {"converge": False, "rounds": 50},
    "forget": [{"kind": "peer", "peer": 1}],
    "unlearning": [{"use": "fine-tune"}],
}
sweep = Sweep(base=base, axes={}, seeds=range(int(sys.argv[2])))
began = time.perf_counter()
run_sweep(sweep, sys.argv[1], None, ray_allow_remote=True)
print(time.perf_counter() - began)
assert not failed_cases(sys.argv[1])
"""


def seconds(cases: int, *, head: list[int], nodes: list[int]) -> float:
    """Return the duration of a sweep on a new cluster with these processor cores."""
    usual = os.sched_getaffinity(0)
    os.sched_setaffinity(0, head)  # inherited by the head and the driver
    try:
        with NamespaceCluster() as cluster:
            for k, core in enumerate(nodes, start=1):
                cluster.start(k, core=core)
            code, output = cluster.run("-c", SWEEP, "sweep", cases, RAY_ADDRESS=ADDRESS)
    finally:
        os.sched_setaffinity(0, usual)
    if code:
        raise SystemExit(output)
    return float(output.split()[-1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", type=int, default=200)
    parser.add_argument("--repeats", type=int, default=3)
    args = parser.parse_args()
    both, rows = sorted(os.sched_getaffinity(0))[:2], []
    layouts = {
        "one core": {"head": both[:1], "nodes": both[:1]},
        "spare core": {"head": both, "nodes": both[:1]},
        "two nodes": {"head": both, "nodes": both},
    }
    for _ in range(args.repeats):
        rows.append({k: seconds(args.cases, **cores) for k, cores in layouts.items()})
        print(*(f"{k}: {x:.1f} s" for k, x in rows[-1].items()), sep=", ", flush=True)
    for baseline in ("one core", "spare core"):
        ratio = statistics.median(row[baseline] / row["two nodes"] for row in rows)
        print(f"median speed-up over {baseline}: {ratio:.2f}")
    write_table("cluster_sweep", rows)


if __name__ == "__main__":
    main()
