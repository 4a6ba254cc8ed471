"""Measures the memory of the test process and its descendants."""

import contextlib
import os
import pathlib
import threading
from collections.abc import Iterator


def memory() -> int:
    """Return the anonymous memory of this process and its descendants in bytes, which excludes the object store."""
    children: dict[str, list[str]] = {}
    for path in pathlib.Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            children.setdefault(path.read_text().rpartition(")")[2].split()[1], []).append(path.parent.name)
    total, pending = 0, [str(os.getpid())]
    while pending:
        pid = pending.pop()
        pending += children.get(pid, [])
        with contextlib.suppress(OSError):
            lines = pathlib.Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()[1:]
            sizes = {line.split()[0]: int(line.split()[1]) << 10 for line in lines}
            total += sizes["Pss_Anon:"]  # the share of mapped libraries would depend on unrelated processes
    return total


@contextlib.contextmanager
def growth_below(limit: int) -> Iterator[None]:
    """Fail if all processes together grow by `limit` bytes or more, not counting the store."""
    before = memory()
    peak, stop = [before], threading.Event()

    def sample() -> None:
        while not stop.wait(0.1):
            peak[0] = max(peak[0], memory())

    threading.Thread(target=sample, daemon=True).start()
    try:
        yield
    finally:
        stop.set()
    print(f"{before >> 20} MiB before, {peak[0] >> 20} MiB at most")
    assert peak[0] - before < limit
