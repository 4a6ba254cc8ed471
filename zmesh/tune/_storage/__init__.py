"""Experiment persistence: the `study.db` database, its Optuna-compatible views, and its backups on other hosts."""
