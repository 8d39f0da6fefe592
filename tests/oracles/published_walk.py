"""RR-DU as published, for softmax regression with full batches, one hop at a time."""

import numpy as np
from numpy.linalg import norm


def clipped(vector, bound):
    return vector if norm(vector) <= bound else vector * bound / norm(vector)


def visit_frequencies(graph, requester):
    """The long-run share of hops at each peer; only restarts lead to the requester."""
    n = len(graph)
    moves = np.zeros((n, n))
    for i in graph:
        for j in graph[i]:
            moves[i, j] = 1 / max(graph.degree[i], graph.degree[j])
        moves[i, i] = 1 - moves[i].sum()
    moves[:, requester] = 0
    moves /= moves.sum(axis=1, keepdims=True)
    law = home = np.eye(n)[requester]
    for _ in range(500):
        law = home / n + (1 - 1 / n) * law @ moves
    return law


def published_walk(
    samples, owner, graph, start, holders, normals, *, before, after, l2, settings
):
    """Return the model after each hop.

    ``before`` and ``after`` are the samples' weights in the network's objective, and
    ``normals`` yields a standard normal vector for each visit to the requester.
    """
    n, requester, bound = len(graph), holders[0], settings["clip_norm"]
    importance = 1 / (n * visit_frequencies(graph, requester))
    spread = len(holders) / n * np.log(1 / settings["delta"]) * np.log(n) / n
    noise_std = bound / settings["epsilon"] * np.sqrt(spread)
    theta, mean, square, path = start, 0, 0, []
    for step, peer in enumerate(holders[1:], start=1):
        gradient = np.zeros_like(theta)
        if peer == requester:
            for z in np.flatnonzero((before > 0) & (after == 0)):
                gradient -= n * before[z] * clipped(samples.gradient(theta, z), bound)
        else:
            for z in np.flatnonzero(owner == peer):
                gradient += n * after[z] * (samples.gradient(theta, z) + l2 * theta)
            gradient = clipped(gradient, bound)
        gradient *= importance[peer]
        mean = 0.9 * mean + 0.1 * gradient
        square = 0.999 * square + 0.001 * gradient**2
        adam = mean / (1 - 0.9**step) / (np.sqrt(square / (1 - 0.999**step)) + 1e-8)
        theta = theta - settings["learning_rate"] * adam
        if peer == requester:
            theta = theta - settings["learning_rate"] * noise_std * next(normals)
            theta = start + clipped(theta - start, settings["radius"])
        path.append(theta)
    return np.array(path)
