"""What the words of certificates and metrics mean, said where they stand."""

import re

from dfl_unlearn._base import html as h
from dfl_unlearn._base.html import Html
from dfl_unlearn.evaluation.metrics import metrics

PRIVACY = (
    "ε and δ bound how well the result can be told from one made without the data: no "
    "observation is more than exp(ε) times as likely with them as without, plus δ. "
    "Smaller is stronger."
)

# A word, the pattern by which a text uses it, and its meaning.
_TERMS = (
    (
        "residual cap",
        r"(residual|distance)[ _]cap|Delta_(max|0)",
        "How far the model may be from one without the data when the noise is added. "
        "It is fixed in advance, and the noise is made large enough to hide it.",
    ),
    (
        "shift, sensitivity",
        r"shift of|sensitivity",
        "The most by which the forgotten data can move what is released.",
    ),
    (
        "exact minimizer",
        r"exact minimizer",
        "The model with the lowest loss on the rows that stay.",
    ),
    (
        "strong convexity, lambda",
        r"strong convexity|lambda",
        "The least curvature of the loss. The length of a gradient divided by it "
        "bounds the distance to the model with the lowest loss.",
    ),
    ("|grad F-|", r"grad F-", "The length of the gradient on the rows that stay."),
    (
        "kappa tau",
        r"kappa tau",
        "What training left undone: tau is the length of the gradient when it ended, "
        "kappa the factor by which the rows that stay gain weight.",
    ),
    (
        "Delta_pri",
        r"Delta_pri",
        "The error of a Newton step in the worst case, from constants alone: gmax "
        "bounds the gradient, M the change of the curvature, L one row's gradient and "
        "B one row's length.",
    ),
    ("smoothness, beta", r"smoothness|beta =", "The largest curvature of the loss."),
    (
        "Fisher",
        r"Fisher",
        "A stand-in for the curvature of the loss, made of gradients.",
    ),
    (
        "spectral gap",
        r"spectral gap",
        "How fast gossip mixes a network: 0 is never, 1 at once.",
    ),
    (
        "front time",
        r"[Ff]ront time",
        "The first round in which peers hold half of an even share "
        "of the requester's influence.",
    ),
    ("vacuous", r"vacuous", "True, but too large to say anything."),
    ("ulp", r"ulp", "The gap between two neighbouring floating-point numbers."),
    ("release", r"releases?", "A value that is given to others, with its noise."),
    (
        "recovery rounds",
        r"recovery rounds",
        "Ordinary training on the rows that stay, after the correction.",
    ),
    (
        "post-processing",
        r"post-processing",
        "Work on a release without the forgotten data; it cannot weaken a guarantee.",
    ),
    (
        "both worlds",
        r"both worlds",
        "The network with the forgotten data, and the one that never had them.",
    ),
    (
        "walk, token",
        r"walk|the token",
        "One model is handed from peer to peer, and each one trains it a little.",
    ),
    ("accountant", r"Accountant", "The formula that turns noise and shift into ε."),
    (
        "screening",
        r"screening",
        "A check for requests that are so large or frequent that they could do harm.",
    ),
)

# Where the first line of a metric's docstring takes the field's words for granted.
_METRICS = {
    "zrf": "Zero-retrain forgetting: how much predictions on forgotten rows resemble "
    "an untrained network's (1 is alike). Good is near the retrained value.",
    "mia-loss-auc": "Membership attack: how well a low loss tells forgotten rows from "
    "unseen ones (0.5 is guessing).",
    "mia-tpr-at-1": "Membership attack: forgotten rows found at 1 % false alarms.",
    "epsilon-spent": "The ε of the certificate, where one is claimed.",
}


def words_in(text: str) -> Html:
    """Return the meanings of the terms that a text uses; nothing without any."""
    used = [
        (word, meaning)
        for word, pattern, meaning in _TERMS
        if re.search(rf"(?<!\w)({pattern})(?!\w)", text)
    ]
    if not used:
        return Html()
    title = h.tag("p", h.tag("strong", "Words used here"))
    return h.tag("aside", title, h.facts(used), class_="words")


def metric_meaning(name: str) -> str:
    """Return what a metric measures; "" for one that is not registered here."""
    return _METRICS.get(name) or (metrics.help(name) if name in metrics else "")
