"""Privacy accountant, ledger and certificates.

This package depends on neither the peers' models nor the engine. It takes numbers,
arrays and mechanisms, so it can be read, tested and verified in isolation.
"""
