"""One correction at the requester, from curvature statistics stored in training."""
