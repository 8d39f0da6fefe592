"""Training rounds in memory: configuration, kernels, trainers and backends."""
