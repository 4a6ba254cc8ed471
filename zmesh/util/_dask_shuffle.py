"""Makes dask's "disk" shuffle work on hosts that share no file system.

That shuffle is the default of dataframes and bags, and is chosen before a scheduler sees the graph. One task opens a
partd, a key-value store in a local temporary directory. Further tasks append rows to it, and after a barrier others
read them. On several hosts each reader would see only the rows written on its own host, without any error. So the partd
is replaced with a `Shuffle`, whose rows one actor keeps.
"""

import contextlib
import os
import tempfile
import weakref
from collections import defaultdict, deque
from typing import Any, ClassVar

from zmesh._api import functions as api
from zmesh._base.own_work import own_work
from zmesh.exceptions import ActorError
from zmesh.remote_function import remote


class StoreLease:
    """One computation's use of a ShuffleStore. It reuses the idle actor of an earlier computation, if there is one."""

    _idle: ClassVar[deque[tuple[Any, Any]]] = deque(maxlen=1)  # (session, actor)

    def __init__(self) -> None:
        self._store: Any = None

    def get(self, directory: str | None) -> Any:
        """Return the actor, which is reused or started on the first call."""
        if self._store is None:
            self._store = self._reuse(directory) or remote(ShuffleStore).options(num_cpus=0).remote(directory)
        return self._store

    def _reuse(self, directory: str | None) -> Any:
        with contextlib.suppress(IndexError, ActorError):  # there is none, or its host has died
            session, store = self._idle.pop()
            if session() is api.auto_init():
                api.get(store.open.remote(directory))
                return store
        return None

    def release(self) -> None:
        """Free the rows and keep the actor. Call it only when all tasks of the computation have ended."""
        if self._store is not None:
            with contextlib.suppress(ActorError):
                api.get(self._store.close.remote())
                self._idle.append((weakref.ref(api.auto_init()), self._store))


def replace_partds(graph: dict[Any, Any], lease: StoreLease) -> None:
    """Make the tasks of `graph` that open a partd return a `Shuffle` instead."""
    import dask  # imported here, so that the ShuffleStore actor need not import dask
    from dask.task_spec import Task
    from dask.utils import key_split

    for key, node in graph.items():
        if type(key) is tuple and len(key) == 1 and not node.dependencies and key_split(key) in ("partd", "zpartd"):
            graph[key] = Task(key, _open, key, node, lease.get(dask.config.get("temporary_directory", None)))


def _open(name: Any, partd: Any, store: Any) -> Any:
    return Shuffle(name, partd, store) if type(partd).__module__.startswith("partd.") else partd


@own_work
class ShuffleStore:
    """An actor that keeps the shuffled rows of one graph in a temporary file."""

    def __init__(self, directory: str | None) -> None:
        self.open(directory)

    def open(self, directory: str | None) -> None:
        """Start with an empty file."""
        if directory:
            os.makedirs(directory, exist_ok=True)
        self._file = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115  # closed by `close`
        # The (offset, length) of each block in the file, by (shuffle, partition).
        self._extents: dict[tuple[Any, Any], list[tuple[int, int]]] = defaultdict(list)
        self._writers: set[tuple[Any, Any]] = set()  # the (shuffle, task key) of each completed write

    def close(self) -> None:
        """Free the rows."""
        self._file.close()
        self._extents.clear()
        self._writers.clear()

    def write(self, shuffle: Any, writer: Any, blocks: list[tuple[Any, bytes]]) -> None:
        """Store one task's (partition, block) pairs. Idempotent, so a retried task does not duplicate its rows."""
        if (shuffle, writer) in self._writers:
            return
        offset = self._file.seek(0, os.SEEK_END)
        self._file.writelines(block for _, block in blocks)
        self._file.flush()
        self._writers.add((shuffle, writer))
        for partition, block in blocks:
            self._extents[shuffle, partition].append((offset, len(block)))
            offset += len(block)

    def read(self, shuffle: Any, partition: Any) -> list[bytes]:
        """Return the blocks of one output partition."""
        blocks = []
        for offset, length in self._extents[shuffle, partition]:
            self._file.seek(offset)
            blocks.append(self._file.read(length))
        return blocks


class Shuffle:
    """The part of partd's interface that dask uses. Each task gets its own copy, which buffers what it appends."""

    def __init__(self, name: Any, partd: Any, store: Any) -> None:
        self._name = name
        self._store = store
        self._encode, self._decode, self._join = partd.encode, partd.decode, partd.join
        self._blocks: list[tuple[Any, bytes]] = []

    def append(self, data: dict[Any, Any], **_: Any) -> None:
        """Add rows to output partitions, given as {partition: rows}."""
        self._blocks += [(partition, self._encode(rows)) for partition, rows in data.items()]

    def commit(self, writer: Any) -> None:
        """Atomically send the rows that the task with the key `writer` has appended to the store."""
        blocks, self._blocks = self._blocks, []
        if blocks:
            api.get(self._store.write.remote(self._name, writer, blocks))

    def get(self, partition: Any, **_: Any) -> Any:
        """Return all rows of an output partition."""
        return self._join([self._decode(block) for block in api.get(self._store.read.remote(self._name, partition))])

    def drop(self) -> None:
        """Discard uncommitted rows. dask calls this when a task fails; the store stays, as the task may be retried."""
        self._blocks = []
