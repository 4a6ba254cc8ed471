"""A node's log has a size limit, and tolerates a full disk."""

import datetime
import os
import pathlib
from collections.abc import Callable, Iterator

import pytest

from zmesh._runtime.node import log as node_log


@pytest.fixture
def log_to(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], None]]:
    opened: list[int] = []

    def to(path: str) -> None:
        opened.append(os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT))
        monkeypatch.setattr(node_log, "_STDERR", opened[-1])

    yield to
    for fd in opened:
        os.close(fd)


def test_logging_to_a_full_disk_does_not_raise(log_to: Callable[[str], None]) -> None:
    with pytest.raises(OSError, match="No space left"), open("/dev/full", "w") as file:
        file.write("x" * 100_000)
    log_to("/dev/full")
    node_log.log_line("lost")


def test_log_over_its_limit_keeps_its_newer_half(
    log_to: Callable[[str], None], tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_log, "LOG_BYTES_MAX", 1000)
    log = tmp_path / "log"
    log_to(str(log))
    for number in range(500):
        node_log.log_line(f"line {number}")
        assert log.stat().st_size <= 1000
    times, lines = zip(*(line.split(" ", 1) for line in log.read_text().splitlines()), strict=True)
    assert all(datetime.datetime.fromisoformat(time).tzinfo for time in times)
    assert list(lines) == [f"line {number}" for number in range(500 - len(lines), 500)]
    assert log.stat().st_size > 450
