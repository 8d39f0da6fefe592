"""
Unlearn a class of an image generator
=====================================

Six peers learn to draw digits, and then forget how to draw a 4.
"""

import dfl_unlearn as dfl

data = dfl.PeerData.load("digits", peers=6)
run = dfl.simulate("ring", data, dfl.ImageGenerator.for_data(data))

# %%
# ``random-label`` steers the class to the next one, and gives no guarantee.
# ``fast-retrain`` is exact. Training on the other digits alone forgets nothing.

protocols = ["random-label", "fast-retrain", "fine-tune"]
result = dfl.compare(run, dfl.ForgetRequest.class_(4), protocols, reference=False)
print(result)

# %%
# The images of a column start from the same noise. :doc:`/docs/images` explains the
# two metrics and the choice of a protocol.

dfl.plot(result, "pictures").save("pictures.png")
