"""Small graph files, and what is in them."""

import warnings

from dfl_unlearn.topology.load_and_save import load_topology


def links(topology):
    """The links by the names of their ends: ``a-b``, or ``a-b:2.5`` with a weight."""
    names, found = topology.labels, []
    for i, j in topology.edges.tolist():
        weight = topology.graph.edges[i, j].get("weight")
        found.append(
            f"{names[i]}-{names[j]}" + ("" if weight is None else f":{weight:g}")
        )
    return found


def read(folder, text, name="g.txt", **options):
    """Labels and links of a text, and what is said of it."""
    path = folder / name
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        topology = load_topology(path, **options)
    return (
        " ".join(topology.labels),
        " ".join(links(topology)),
        "; ".join(str(w.message).partition(f"{name}: ")[2] for w in said),
    )
