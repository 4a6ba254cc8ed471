"""Copies of a search on other hosts: actors that get each row, so that the search survives the host of its program."""

import contextlib
import sqlite3
import time
from copy import copy
from typing import Any

from zmesh import api, cluster
from zmesh.actor import get_actor, kill
from zmesh.exceptions import ConfigError, GetTimeoutError, MeshError, NodeDiedError
from zmesh.object_ref import ObjectRef
from zmesh.remote_function import remote
from zmesh.runs.checkpoints import Checkpoint
from zmesh.runtime_context import get_runtime_context
from zmesh.util.placement_group import PlacementGroup, get_placement_group, placement_group, remove_placement_group
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

KEEPERS_MAX = 2
LOOK_S = 2.0  # so often it looks for hosts that came or left; a search that ends sooner needs no keepers
ANSWER_S_MAX = 10.0  # a keeper that takes longer to answer is as good as dead

Statement = tuple[str, list[tuple[Any, ...]]]  # (SQL, rows)
Checkpoints = dict[int, dict[int, Checkpoint]]  # {trial: {report: checkpoint}}


def snapshot(base: sqlite3.Connection) -> bytes:
    """Return a database as the bytes of a file without a write-ahead log."""
    return without_log(base.serialize())


def without_log(content: bytes) -> bytes:
    """Return the bytes of a database, marked as having no write-ahead log: only these can be opened in memory."""
    return content[:18] + b"\1\1" + content[20:]  # Source: SQLite's file format, offsets 18 and 19


def _merge(known: Checkpoints, new: Checkpoints) -> None:
    """Take over the checkpoints that some trials have now.

    The program lets go of objects of which it has files: its checkpoints become paths. The files may be lost with its
    host, so the copies that are made here keep the objects.
    """
    for trial, kept in new.items():
        before = known.get(trial, {})
        known[trial] = {at: copy(one) if one.is_shared else before.get(at, one) for at, one in kept.items()}


class Keeper:
    """Keeps a copy of the tables, and references to the checkpoints."""

    def __init__(self) -> None:
        self._base = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        self._checkpoints: Checkpoints = {}
        self._is_whole = False

    def begin(self, content: bytes, checkpoints: Checkpoints) -> None:
        """Take over all that there is."""
        self._base.deserialize(content)
        self._checkpoints = checkpoints
        self._is_whole = True

    def write(self, statements: list[Statement], checkpoints: Checkpoints) -> None:
        """Take over new rows, and the checkpoints that some trials have now."""
        for statement, rows in statements:
            self._base.executemany(statement, rows)
        _merge(self._checkpoints, checkpoints)

    def read(self) -> tuple[bytes, Checkpoints]:
        """Return all; no bytes if it has not begun."""
        return snapshot(self._base) if self._is_whole else b"", self._checkpoints


@remote(num_cpus=0)
def _make(name: str) -> Any:
    """Make a keeper. It belongs to the host of this task, not to that of the program."""
    return remote(Keeper).options(name=name, lifetime="detached", num_cpus=0).remote()


def _end_left(name: str) -> None:
    """End a keeper that an earlier program has left, or whose host was cut off and is back; there may be none."""
    with contextlib.suppress(MeshError):
        kill(get_actor(name))


def has_keepers(folder: str) -> bool:
    """Return whether other hosts have a search whose program or host has died."""
    with contextlib.suppress(MeshError):
        return get_actor(f"tune:{folder}:0") is not None
    return False


class Keepers:
    """The keepers of a search, as its program sees them.

    Args:
        folder: of the search; on all hosts it has the same path.

    Attributes:
        hosts: how many hosts the mesh has.

    Raises:
        ConfigError: another program of the mesh runs this search.
    """

    def __init__(self, folder: str) -> None:
        self._name = f"tune:{folder}"
        self._living: dict[str, Any] = {}  # {name: handle}
        self._starting: dict[str, ObjectRef[Any]] = {}  # {name: result of _make}
        self._nodes: dict[str, str] = {}  # {name: ID of its node}
        self._calls: dict[str, ObjectRef[None]] = {}  # {name: the last call}
        self._checkpoints: Checkpoints = {}
        self._looked_at = time.monotonic()
        self.hosts = len(cluster.nodes())
        self._lease: PlacementGroup | None = None
        if self.hosts > 1:
            try:
                self._take_lease(folder)
            except GetTimeoutError:  # the host of the other program has just died, which the mesh knows by now
                self._take_lease(folder)

    def _take_lease(self, folder: str) -> None:
        try:  # the name is unique in the mesh, and free when the program has ended
            self._lease = placement_group([{"memory": 1}], name=self._name)
        except ConfigError:
            where = get_placement_group(self._name).id[:8].hex()
            host = next((one["NodeManagerAddress"] for one in cluster.nodes() if one["NodeID"] == where), where)
            raise ConfigError(f"another program runs this search now, on host {host}: {folder}") from None

    def read(self) -> list[tuple[bytes, Checkpoints]]:
        """Return what keepers have that an earlier program has left."""
        found = []
        for name in self._names() if self.hosts > 1 else ():
            with contextlib.suppress(MeshError):
                found.append(api.get(get_actor(name).read.remote(), timeout=ANSWER_S_MAX))
        return [(content, checkpoints) for content, checkpoints in found if content]

    def write(self, statements: list[Statement], checkpoints: Checkpoints) -> None:
        """Send them new rows."""
        if self.hosts == 1:
            return
        _merge(self._checkpoints, checkpoints)
        for name, keeper in self._living.items():
            self._calls[name] = keeper.write.remote(statements, checkpoints)

    def tend(self, base: sqlite3.Connection) -> None:
        """Have a keeper on each of some other hosts."""
        for name, ref in list(self._starting.items()):
            if api.wait([ref], timeout=0)[0]:
                del self._starting[name]
                try:
                    keeper = self._living[name] = api.get(ref)
                except MeshError:  # its host has left, or the name was not free yet: the next look tries again
                    del self._nodes[name]
                else:
                    self._calls[name] = keeper.begin.remote(snapshot(base), self._checkpoints)
        now = time.monotonic()
        if now - self._looked_at < LOOK_S:
            return
        self._looked_at = now
        here = get_runtime_context().get_node_id()
        others = [node for node in cluster.compatible_node_ids() if node != here]
        self.hosts = len(others) + 1
        for name in [name for name in self._living if self._nodes[name] not in others or self._has_failed(name)]:
            del self._living[name], self._nodes[name]
        free = [name for name in self._names() if name not in self._living and name not in self._starting]
        for name, node in zip(free, [one for one in others if one not in self._nodes.values()], strict=False):
            _end_left(name)
            place = NodeAffinitySchedulingStrategy(node)
            self._starting[name] = _make.options(scheduling_strategy=place).remote(name)
            self._nodes[name] = node

    def _names(self) -> list[str]:
        return [f"{self._name}:{number}" for number in range(KEEPERS_MAX)]

    def _has_failed(self, name: str) -> bool:
        """Return whether the last call of a keeper has failed; then it is dead, or lacks rows."""
        if name not in self._calls or not api.wait([self._calls[name]], timeout=0)[0]:
            return False
        try:
            api.get(self._calls[name])
        except Exception:  # of whatever kind: another takes its place
            kill(self._living[name])
            return True
        return False

    def close(self, *, forget: bool) -> None:
        """Let other programs run the search; end the keepers if they have nothing to keep any longer."""
        try:
            cluster.nodes()
        except NodeDiedError:  # its host may be about to go, with the folder
            return
        if forget:
            self._end()
        if self._lease is not None:
            remove_placement_group(self._lease)

    def _end(self) -> None:
        for ref in self._starting.values():
            with contextlib.suppress(MeshError):
                kill(api.get(ref, timeout=ANSWER_S_MAX))
        for keeper in self._living.values():
            kill(keeper)
        for name in self._names() if self.hosts > 1 else ():
            if name not in self._living:
                _end_left(name)
