"""The training loop, with monitoring, resource checks and resumption."""
