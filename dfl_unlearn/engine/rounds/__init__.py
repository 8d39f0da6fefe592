"""One training round for a set of peers: local steps and mixing."""
