"""The training engine: configuration, state, kernels, trainers and backends."""
