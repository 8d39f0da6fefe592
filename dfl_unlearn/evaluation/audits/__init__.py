"""Privacy audits: empirical attempts to refute a certificate."""
