"""
A sweep and a figure for a paper
================================

Measure the trade-off between privacy and accuracy. This script runs one experiment at
four values of ε, with three seeds each, and plots the result at column width.
"""

from dfl_unlearn import Sweep, SweepView, failed_cases, plot, run_sweep

sweep = Sweep(
    base={
        "topology": {"use": "ring", "n": 6},
        "data": {"use": "digits"},
        "training": {"converge": True, "rounds": 50},
        "forget": [{"kind": "samples", "peer": 3, "fraction": 0.2}],
        "unlearning": [{"use": "newton-fisher"}],
        "evaluation": {"metrics": ["test-accuracy"]},
    },
    axes={"unlearning.0.epsilon": [0.001, 0.01, 0.1, 1.0]},
    seeds=(0, 1, 2),
)
run_sweep(sweep, "runs/epsilons")
assert not failed_cases("runs/epsilons")

# %%
# ``base`` has the structure of an :doc:`experiment file </docs/running>`, and an axis
# is the path of a setting in it. Running a sweep again computes only the missing cases,
# so you can add values or seeds later (:doc:`/docs/sweeps`).

results = SweepView.open("runs/epsilons")
figure = plot(results, "privacy-utility", size="column", font="serif", font_size=8)
figure.save("privacy.pdf")
figure.save("privacy.png")

# %%
# Print the results as a table.

after = results.summary().query("world == 'after'")
print(after[["unlearning.0.epsilon", "mean", "count", "claim"]].to_string(index=False))
