"""Event-driven training: each round is planned in simulated time, then batched."""
