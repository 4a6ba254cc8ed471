"""Reads the output of tasks from the nodes that store it."""

import re
from collections.abc import Mapping
from itertools import compress
from typing import Any

from zmesh._api.observer import Observer
from zmesh._wire.rows import LogChunk, of_type
from zmesh.watch._grep import matches
from zmesh.watch.schema import LogLine

LINES_MAX = 5000  # the maximum number of lines in one reply from a node
PAGES_MAX = 64  # the maximum number of pages of output requested from one node


def read_lines(
    observer: Observer,
    names: Mapping[str, str],
    nodes: list[str],
    filters: dict[str, Any],
    since: float,
    pattern: re.Pattern[str],
    tail: int,
) -> tuple[list[LogLine], list[str]]:
    """Page backwards through each node's output to find the most recent lines that match the pattern.

    `tail` is the maximum number of lines to return.

    Returns:
        The lines, oldest first, and messages about processes that did not respond.
    """
    all_lines: list[LogLine] = []
    silent: list[str] = []
    for node in nodes:
        lines: list[LogLine] = []
        before = 0.0
        for _ in range(PAGES_MAX):
            page_filters = filters | ({"before": before} if before else {})
            result = observer.query([node], [LogChunk.KIND], filters=page_filters, since=since, limit=LINES_MAX)
            silent += result.silent
            chunks = of_type(LogChunk, result.rows)
            page = [line for chunk in chunks for line in log_lines(chunk, names)]
            lines += compress(page, matches(pattern, [line["text"] for line in page]))
            if not result.more or not chunks or len(lines) >= tail:
                break
            before = chunks[-1].printed_at
        all_lines += lines[:tail]
    # The lines were read newest first. Reverse them, so that the stable sort keeps lines with equal timestamps in the
    # order in which they were printed.
    all_lines.reverse()
    all_lines.sort(key=lambda line: line["time_s"])
    return all_lines[-tail:], silent


def log_lines(chunk: LogChunk, names: Mapping[str, str]) -> list[LogLine]:
    """Split one chunk of a worker's output into lines, newest first."""
    host = chunk.process.node.hex()
    return [
        {
            "time_s": chunk.printed_at,
            "node": host,
            "node_name": names.get(host, ""),
            "pid": chunk.process.pid,
            "job": chunk.process.job.hex(),
            "function": chunk.function,
            "stream": "stdout" if chunk.stream == 1 else "stderr",
            "text": line,
        }
        for line in reversed(chunk.text.splitlines())
    ]
