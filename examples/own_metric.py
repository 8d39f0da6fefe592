"""
Your own metric
===============

A metric is a function that gives one number per peer. It is measured before the
request, after it, and on the retrained network.
"""

from dfl_unlearn import (
    ForgetRequest,
    PeerData,
    evaluate,
    measures,
    metrics,
    simulate,
    unlearn,
)


@metrics.register("confidence")
@measures(unit="fraction", set="forget", default=False)
def confidence(view):
    """Mean probability that a peer gives to the labels of the forgotten rows."""

    def of_label(logits, labels):  # shapes (peers, rows, classes) and (rows,)
        return logits.softmax(dim=-1)[:, range(len(labels)), labels]

    return view.average("forget", of_label)


# %%
# With ``default=False`` it is measured only where it is named.

data = PeerData.load("digits", peers=8, partition="dirichlet", alpha=0.1)
run = simulate("ring", data, "logistic")
outcome = unlearn(run, ForgetRequest.whole_peer(3), "newton-fisher", reference=True)
table = evaluate(outcome, ["confidence", "test-accuracy"])
print(table)

# %%
# As a pandas frame it has a row for every peer; peer -1 is the network's mean.

rows = table.frame.query("metric == 'confidence' and peer >= 0")
by_peer = rows.pivot(index="peer", columns="world", values="value")
axes = by_peer[["before", "after", "reference"]].plot.bar(
    ylabel="confidence on the forgotten rows", ylim=(0, 1), rot=0, figsize=(6.5, 4)
)
axes.legend(ncols=3)
axes.figure.savefig("confidence.png", dpi=300)
