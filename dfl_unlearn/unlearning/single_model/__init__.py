"""Interface, tasks, optimizers and training loops shared by single-model methods."""
