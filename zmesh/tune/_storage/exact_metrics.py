"""Stores a report's metrics a second time, as pickles, if JSON would change their values or types.

If a trial repeats an iteration, the new report has another timestamp, so an outdated row no longer matches it.
"""

import contextlib
import json
import sqlite3
from typing import Any

from zmesh import stored
from zmesh._runs.metrics import PLAIN

TABLE = """create table if not exists exact_metrics(trial integer, iteration integer, timestamp real, items blob,
    primary key (trial, iteration));"""
INSERT = "insert or replace into exact_metrics values (?, ?, ?, ?)"
REPORT_BYTES_MAX = 4 << 20  # limits the pickles of one report, since a program may report a whole model per epoch


def is_json(value: Any) -> bool:
    """Return whether JSON restores a value exactly."""
    if type(value) is dict:
        return all(type(key) is str and (type(item) in PLAIN or is_json(item)) for key, item in value.items())
    return all(map(is_json, value)) if type(value) is list else type(value) in PLAIN


def encode(metrics: dict[str, Any]) -> bytes:
    """Pickle each metric separately, so that one that cannot be stored or loaded does not affect the others."""
    items, free_bytes = [], REPORT_BYTES_MAX
    for item in metrics.items():
        pickled = _pickled(item)
        if len(pickled) > free_bytes:
            pickled = b""
        free_bytes -= len(pickled)
        items.append((str(item[0]), pickled))
    return stored.dumps(items)


def _pickled(value: Any) -> bytes:
    for dumps in (stored.dumps, stored.cloud_dumps):
        with contextlib.suppress(Exception):  # pickling a user's object can raise anything
            return dumps(value)
    return b""


def read(connection: sqlite3.Connection) -> dict[tuple[int, int, float], bytes]:
    """Return {(trial, iteration, timestamp): the result of `encode`}."""
    if connection.execute("select 1 from sqlite_master where name = 'exact_metrics'").fetchone() is None:
        return {}
    rows = connection.execute("select * from exact_metrics")
    return {(trial, iteration, timestamp): encoded for trial, iteration, timestamp, encoded, *_ in rows}


def decode(text: str, encoded: bytes | None, failures: dict[str, str]) -> Any:
    """Return a report's metrics.

    Args:
        text: The metrics as JSON, used for any that cannot be unpickled.
        encoded: The result of `encode`, or None if the JSON is exact.
        failures: Receives {name: reason} for each metric that falls back to JSON.
    """
    if encoded is None:
        return json.loads(text)
    metrics: dict[Any, Any] = {}
    for name, pickled in stored.loads(encoded):
        try:
            metrics.update([stored.loads(pickled)])
        except Exception as error:  # for example, its class is not installed here
            metrics[name] = json.loads(text).get(name)
            failures[name] = repr(error) if pickled else "it was too large or could not be pickled"
    return metrics
