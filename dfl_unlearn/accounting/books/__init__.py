"""Storage and accounts of the privacy ledger, a hash-chained, append-only file."""
