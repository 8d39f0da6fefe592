"""
Forget a peer
=============

A peer has taught the network a backdoor. Four protocols remove all of its data, and one
table says which of them worked and what each cost.
"""

from dfl_unlearn import (
    ForgetRequest,
    PeerData,
    RrDu,
    Trigger,
    backdoored,
    compare,
    simulate,
    unlearn,
)

data = PeerData.load("digits", peers=8)
data, _ = backdoored(data, peer=3, fraction=0.5, trigger=Trigger(size=2), target=0)
run = simulate("ring", data, "logistic")

# %%
# A name gives a protocol with its defaults; its class takes settings.

protocols = ["newton-fisher", RrDu(epsilon=2), "fine-tune", "retrain"]
comparison = compare(run, ForgetRequest.whole_peer(3), protocols)
print(comparison)

# %%
# The same as a figure, as a figure for one column of a paper, as a table and as a page.

comparison.plot("protocols.png")
comparison.plot("protocols.pdf", size="column")
comparison.to_frame().to_csv("protocols.csv")
comparison.write_report("report.html")

# %%
# Each outcome has its :doc:`certificate </docs/concepts/certificates>`, unless its
# protocol claims nothing.

print(comparison["newton-fisher"].certificate)

# %%
# So far the peer stays in the network and passes others' models on. It can also
# :doc:`leave </docs/leaving>`, and the others go on without it.

print(unlearn(run, ForgetRequest.whole_peer(3, departure="leave"), "newton-fisher"))
