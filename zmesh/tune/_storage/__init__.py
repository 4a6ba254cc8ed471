"""Experiment persistence: the `study.db` database, its Optuna-compatible views, and its backups on other hosts.

There is one writer, so no consensus is needed. A file lock excludes other programs on the host, and a named placement
group excludes them across the mesh. Backups receive statements asynchronously, so a host failure can lose the last
writes. On restore, the saved reports are replayed to the scheduler, the stopper and `OptunaSearch`.

A checkpoint is written first, then the database. Older checkpoints are deleted last, once both are synced, so a stored
database always refers to a complete checkpoint. When a newer copy replaces the local database, the checkpoints that it
lacks move to `.superseded/`, because their directory names may now belong to others.
"""
