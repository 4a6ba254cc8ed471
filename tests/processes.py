"""What the kernel tells of processes. They, their threads and their descriptors may end while it is read."""

import contextlib
import os
import pathlib


def gone(pid: int | str) -> bool:
    """Return whether a process has ended; a zombie has."""
    try:
        return pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except FileNotFoundError, ProcessLookupError:  # the latter if it is reaped between open and read
        return True


def of_threads(pid: int, name: str) -> list[str]:
    """Return a file of each thread of a process, such as `status`."""
    found = []
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                found.append(pathlib.Path(f"/proc/{pid}/task/{thread}/{name}").read_text())
    return found


def family(pid: int) -> list[int]:
    """Return a process and all that came of it."""
    found = [pid]
    for one in found:
        found += [int(child) for children in of_threads(one, "children") for child in children.split()]
    return found


def descriptors(pid: int) -> dict[str, str]:
    """Return {descriptor: what it is} of a process."""
    found = {}
    for number in os.listdir(f"/proc/{pid}/fd"):
        with contextlib.suppress(FileNotFoundError):
            found[number] = os.readlink(f"/proc/{pid}/fd/{number}")
    return found


def listening(*pids: int) -> list[str]:
    """Return the addresses on which processes accept TCP connections, in hexadecimal, as the kernel tells."""
    own = {target for pid in pids for target in descriptors(pid).values()}
    tables = [pathlib.Path(f"/proc/net/{name}").read_text() for name in ("tcp", "tcp6")]
    rows = [line.split() for table in tables for line in table.splitlines()[1:]]
    return sorted(row[1] for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in own)
