"""Reads the output of tasks from the nodes that store it."""

import re
from collections.abc import Mapping
from itertools import compress
from math import inf
from typing import Any

from zmesh._api.observer import Observer
from zmesh.watch._grep import matches
from zmesh.watch.schema import LogLine

LINES_MAX = 5000  # per reply
PAGES_MAX = 64  # replies requested from one node


def read_lines(
    observer: Observer,
    names: Mapping[str, str],
    nodes: list[str],
    filters: dict[str, Any],
    since: float,
    until: float,
    pattern: re.Pattern[str],
    tail: int,
) -> tuple[list[LogLine], list[str]]:
    """Page backwards through each node's output until `tail` lines match the pattern.

    Returns:
        The lines, oldest first, and messages about processes that did not respond.
    """
    found: list[LogLine] = []
    silent: list[str] = []
    for node in nodes:
        lines: list[LogLine] = []
        before = 0.0 if until == inf else until
        for _ in range(PAGES_MAX):
            page_filters = filters | ({"before": before} if before else {})
            seen = observer.look([node], ["line"], filters=page_filters, since=since, limit=LINES_MAX)
            silent += seen.silent
            chunks = [row for row in seen.rows if row[0] == "line"]
            page = [line for row in chunks for line in log_lines(row, names)]
            lines += compress(page, matches(pattern, [line["text"] for line in page]))
            if not seen.more or not chunks or len(lines) >= tail:
                break
            before = chunks[-1][2]
        found += lines[:tail]
    found.reverse()  # the stable sort then keeps lines with equal timestamps in order
    found.sort(key=lambda line: line["time_s"])
    return found[-tail:], silent


def log_lines(row: Any, names: Mapping[str, str]) -> list[LogLine]:
    """Split one chunk of a worker's output into lines, newest first."""
    _, (node, pid, _, job), when, function, stream, text = row
    host = node.hex()
    return [
        {
            "time_s": when,
            "node": host,
            "node_name": names.get(host, ""),
            "pid": pid,
            "job": job.hex(),
            "function": function,
            "stream": "stdout" if stream == 1 else "stderr",
            "text": line,
        }
        for line in reversed(text.splitlines())
    ]
