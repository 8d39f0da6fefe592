"""Single-model unlearning methods; see ``unlearning.one_model.local``."""
