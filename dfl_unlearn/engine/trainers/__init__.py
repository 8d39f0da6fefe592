"""Training algorithms, one per module; the registry is in ``engine.config``."""
