"""Results as terminal text, figures, HTML reports and TensorBoard logs."""
