"""The subcommands of ``dfl-unlearn``, one module each."""
