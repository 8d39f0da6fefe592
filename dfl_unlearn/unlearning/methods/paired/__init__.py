"""Methods that alternate between a forget objective and a retain objective."""
