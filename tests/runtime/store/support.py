"""A segment server in a thread, and helpers that write and read objects through its clients."""

import select
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from zmesh._runtime.store.client import Store
from zmesh._runtime.store.server import SegmentServer
from zmesh._runtime.store.slabs import Slab
from zmesh._runtime.values import serialization

MIB = 1024 * 1024
CAPACITY = 16 * MIB

ALICE, BOB = b"alice" * 3 + b"a", b"bobby" * 3 + b"b"


class Location(NamedTuple):
    segment: int
    nbytes: int


class SpillingNode:
    """A node's loop with a disk. A second thread handles its unmap requests for `stores`, as their reactors would."""

    def __init__(self, path: Path, disk: Any, disk_bytes_max: int = 1 << 40) -> None:
        self.path = str(path)
        self.stores: dict[bytes, Store] = {}
        self.unmap_requests: list[tuple[bytes, list[int]]] = []
        self.server = SegmentServer(
            self.path,
            CAPACITY,
            disk=disk,
            disk_bytes_max=disk_bytes_max,
            unmap=lambda *request: self.unmap_requests.append(request),
        )
        self._calls: list[tuple[Callable[[], Any], list[Any], threading.Event]] = []
        self._stopped = False
        self._threads = [threading.Thread(target=self._run), threading.Thread(target=self._handle_unmaps)]
        for thread in self._threads:
            thread.start()

    def _run(self) -> None:
        while not self._stopped:
            ready, _, _ = select.select([*self.server.filenos(), *self.server.disk_filenos()], [], [], 0.005)
            for fd in ready:
                if fd in self.server.disk_filenos():
                    self.server.disk_done()
                else:
                    self.server.handle(fd)
            while self._calls:
                function, result, done = self._calls.pop(0)
                result.append(function())
                done.set()
            self.server.poll()
            self.server.accounting.check()

    def _handle_unmaps(self) -> None:
        while not self._stopped:
            peer, segments = self.unmap_requests[0] if self.unmap_requests else (None, [])
            if peer in self.stores:
                del self.unmap_requests[0]
                self.stores[peer].unmap(segments)
            else:
                time.sleep(0.001)

    def call(self, function: Callable[[], Any]) -> Any:
        result: list[Any] = []
        done = threading.Event()
        self._calls.append((function, result, done))
        assert done.wait(60)
        return result[0]

    def state(self, location: Location) -> str:
        return self.server.accounting.state(location.segment)

    def stop(self) -> None:
        self._stopped = True
        for thread in self._threads:
            thread.join()
        self.server.close()


def write(store: Store, value: Any) -> tuple[Slab, int]:
    packed = serialization.pack(value)
    nbytes = serialization.segment_bytes(packed)
    slab = store.allocate(nbytes)
    serialization.write_segment(packed, slab.view)
    return slab, nbytes


def put(store: Store, value: Any) -> Location:
    slab, nbytes = write(store, value)
    store.commit(slab, nbytes)
    return Location(slab.segment, nbytes)


def get(store: Store, location: Location, on_unpin: Any = int) -> Any:
    return serialization.unpack_segment(store.view(*location, on_unpin))
