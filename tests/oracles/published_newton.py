"""The Newton step of Wu et al. for softmax regression, one sample at a time."""

import numpy as np
from scipy.special import softmax


def fisher_diagonal(samples, theta, weights):
    """The weighted sum of squared gradients, at labels that follow the model."""
    diagonal = np.zeros_like(theta)
    for row in np.flatnonzero(weights):
        jacobian = samples.jacobian(row)
        probabilities = softmax(jacobian @ theta)
        for label in range(samples.classes):
            gradient = (probabilities - np.eye(samples.classes)[label]) @ jacobian
            diagonal += weights[row] * probabilities[label] * gradient**2
    return diagonal


def published_step(samples, models, before, after, *, l2, damping, sparsify, noise):
    """All peers' models after the step, before the recovery round.

    ``samples`` is a ``SoftmaxSamples``. ``before`` and ``after`` are the samples'
    weights in the network's objective, without and with the request.
    """
    theta = models.mean(axis=0)

    gradient = np.zeros_like(theta)
    for row in range(len(before)):
        gradient += (after[row] - before[row]) * samples.gradient(theta, row)

    diagonal = fisher_diagonal(samples, theta, after) + l2 + damping
    dropped = len(theta) - round(sparsify * len(theta))
    for entry in np.argsort(diagonal)[:dropped]:
        diagonal[entry] = damping

    correction = -gradient / diagonal
    return np.array([model + correction + noise for model in models])
