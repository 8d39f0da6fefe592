"""The training record, which protocols and plots read, and influence bounds on it."""
