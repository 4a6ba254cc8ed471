"""Brings what Tune and Train have stored into its current shape."""

import sqlite3
from typing import Any

from zmesh.tune._storage import exact_metrics, schema


def upgrade_tables(connection: sqlite3.Connection) -> None:
    """Add the tables that a `study.db` lacks. Format 1 otherwise differs only in the names in its pickles."""
    mark_format = f"create table if not exists zmesh_format as select {schema.FORMAT} as version;"
    connection.executescript(f"begin; {exact_metrics.TABLE} {mark_format} commit")


def upgrade_metadata(metadata: dict[str, Any]) -> dict[str, Any]:
    """Return the metadata of a `study.db` with all keys that detect changes. None stands for "not recorded"."""
    return {"values": None, "digests": None} | metadata


def upgrade_optuna_search(attributes: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes of a pickled `OptunaSearch`."""
    return {"_unfinished": {}, "_shadowed": {}} | attributes
