"""Helpers that run the object transfer threads of several nodes in one process."""

import os
import secrets
import select
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from tests.ports import free_ports
from tests.until import HANGS_S
from zmesh._runtime.network.bulk import Bulk
from zmesh._runtime.network.bulk_owner import OpenCallback
from zmesh._runtime.network.curve import CurveKeys
from zmesh._runtime.store.extents import Extents
from zmesh._runtime.store.server import Unavailable
from zmesh._system import memory_file

OBJECT = secrets.token_bytes(28)


def file_with(data: bytes) -> int:
    fd = memory_file("test")
    os.ftruncate(fd, len(data))
    os.pwrite(fd, data, 0)
    return fd


def extent_of(fd):
    return Extents(0, os.close).adopt(fd, os.fstat(fd).st_size)


class Outcome(NamedTuple):
    oid: bytes
    error: str


class Side:
    """One node's bulk thread and its BulkOwner. `segments` holds the descriptors of the objects that it serves."""

    def __init__(self, name: bytes, keys: CurveKeys, *, listens: bool = True) -> None:
        self.me = name * 8
        self.segments: dict[int, int | Unavailable] = {}
        self.copies: dict[bytes, int] = {}
        self.finished: list[Outcome] = []
        self.full: list[bool] = []  # for each outcome, whether a full store caused it
        self.port = free_ports()
        self.tunnels: dict[bytes, Side] = {}  # the nodes that tunnelled messages can reach
        self.bulk = Bulk(self.me, "127.0.0.1", self.port + 2 if listens else None, [keys], self)

    def open_object(self, oid: bytes, segment: int, callback: OpenCallback) -> None:
        fd = self.copies.get(oid, self.segments.get(segment, Unavailable.LOST))
        callback(fd if isinstance(fd, Unavailable) else extent_of(os.dup(fd)), self.copies.get(oid, segment))

    def tunnel(self, node: bytes, frames: tuple[bytes, ...]) -> None:
        self.tunnels[node].bulk.receive_tunnelled(self.me, list(frames))

    def on_transfer_finished(self, oid: bytes, error: str, store_full: bool) -> None:
        self.finished.append(Outcome(oid, error))
        self.full.append(store_full)

    def on_bandwidth_measured(self, rate: int) -> None:
        pass

    def on_port_blocked(self, address: tuple[str, int]) -> None:
        pass

    def on_source_silent(self, node: bytes) -> None:
        pass

    def offer(self, data: bytes, segment: int = 1) -> None:
        self.segments[segment] = file_with(data)

    def add_member(self, other: "Side", port: int | None = None) -> None:
        self.bulk.add_member(other.me, ("127.0.0.1", port or other.port), "k1")

    def fetch(self, origin: "Side", nbytes: int, oid: bytes = OBJECT, segment: int = 1) -> None:
        self.copies[oid] = file_with(bytes(nbytes))
        self.bulk.fetch(oid, segment, nbytes, origin.me, extent_of(os.dup(self.copies[oid])), self.copies[oid])

    def bytes_of(self, oid: bytes = OBJECT) -> bytes:
        fd = self.copies[oid]
        return os.pread(fd, os.fstat(fd).st_size, 0)

    def close(self) -> None:
        self.bulk.close()
        for fd in (*self.segments.values(), *self.copies.values()):
            if fd != Unavailable.NO_SPACE:
                os.close(fd)


def run_until(sides: list[Side], until: Callable[[], Any], seconds: float = HANGS_S) -> None:
    deadline = time.monotonic() + seconds
    while not until():
        assert time.monotonic() < deadline, [side.finished for side in sides]
        ready, _, _ = select.select([side.bulk.fileno() for side in sides], [], [], 0.1)
        for side in sides:
            if side.bulk.fileno() in ready:
                side.bulk.run_callbacks()
