"""Assembly, validation and partitioning of the peers' samples."""
