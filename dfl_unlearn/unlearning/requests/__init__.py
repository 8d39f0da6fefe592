"""Request handling across peers: membership, dissemination and residual influence."""
