"""Storage of unlearning attempts: saving, resuming, replaying and committing."""
