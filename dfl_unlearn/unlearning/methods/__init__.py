"""Single-model unlearning methods; see ``unlearning.single_model.interface``."""
