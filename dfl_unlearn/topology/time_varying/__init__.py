"""Time-varying topologies; their registry is in ``topology.schedules``."""
