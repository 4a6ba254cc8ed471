"""Backups of `study.db` on other hosts, so that an experiment survives the loss of the driver's host.

Each backup is a detached, named actor with an in-memory copy of the database. It applies the same SQL statements as the
driver and holds references that keep the checkpoints in the object store alive.
"""

import contextlib
import hashlib
import socket
import sqlite3
import time
import weakref
from copy import copy
from typing import Any

from zmesh import _system, stored
from zmesh._api import cluster
from zmesh._api import functions as api
from zmesh._base.own_work import own_work
from zmesh._runs.checkpoints import Checkpoint
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.actor import get_actor, kill
from zmesh.exceptions import ConfigError, GetTimeoutError, MeshError, NodeDiedError
from zmesh.remote_function import remote
from zmesh.runtime_context import get_runtime_context
from zmesh.util.placement_group import PlacementGroup, get_placement_group, placement_group, remove_placement_group
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

MAX_BACKUPS = 2
DISCOVERY_INTERVAL_S = 2.0  # how often to check for hosts; shorter experiments get no backups
REPLY_TIMEOUT_S = 10.0  # a backup that takes longer to reply is treated as dead

DRIVER = "driver"  # the metadata key under which the result of `describe_driver` is stored

Statement = tuple[str, list[tuple[Any, ...]]]  # (SQL, rows)
Checkpoints = dict[int, dict[int, Checkpoint]]  # {trial number: {iteration: checkpoint}}


def snapshot(connection: sqlite3.Connection) -> bytes:
    """Serialize a database as a file without a write-ahead log."""
    return without_log(connection.serialize())


def without_log(content: bytes) -> bytes:
    """Mark a serialized database as having no write-ahead log, which is required to open it in memory."""
    return content[:18] + b"\1\1" + content[20:]  # Source: SQLite's file format, offsets 18 and 19


def _merge(known: Checkpoints, new: Checkpoints) -> None:
    """Update `known` with the current checkpoints of some trials.

    The driver releases a checkpoint's objects once it has written the files. Those files can be lost with the driver's
    host, so the copies made here continue to reference the objects.
    """
    for trial, checkpoints in new.items():
        previous = known.get(trial, {})
        known[trial] = {
            iteration: copy(checkpoint) if checkpoint.is_shared else previous.get(iteration, checkpoint)
            for iteration, checkpoint in checkpoints.items()
        }


@own_work
class StudyBackup:
    """An actor that holds an in-memory copy of the database and references to the checkpoints."""

    __zmesh_service__ = "the backup of a Tune experiment"

    def __init__(self) -> None:
        self._connection = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        weakref.finalize(self, self._connection.close)
        self._checkpoints: Checkpoints = {}
        self._is_initialized = False

    def initialize(self, content: bytes, checkpoints: Checkpoints) -> None:
        """Load a full snapshot."""
        self._connection.deserialize(content)
        self._checkpoints = checkpoints
        self._is_initialized = True

    def write(self, statements: list[Statement], checkpoints: Checkpoints) -> None:
        """Apply SQL statements, and update the checkpoints of some trials."""
        for statement, rows in statements:
            self._connection.executemany(statement, rows)
        _merge(self._checkpoints, checkpoints)

    def read(self) -> tuple[bytes, Checkpoints]:
        """Return the serialized database, which is empty before `initialize`, and the checkpoints."""
        return snapshot(self._connection) if self._is_initialized else b"", self._checkpoints


@remote(num_cpus=0)
@own_work
def _create_backup(name: str) -> Any:
    """Create a backup actor from a task, so that it belongs to the task's host rather than the driver's."""
    return remote(StudyBackup).options(name=name, lifetime="detached", num_cpus=0).remote()


def _kill_stale(name: str) -> None:
    """Kill a backup, if there is one, that was left by an earlier driver or on a host that has reconnected."""
    with contextlib.suppress(MeshError):
        kill(get_actor(name))


def describe_driver() -> tuple[str, str, str]:
    """Return a digest that identifies this process's view of the file system, and the ID and name of its node."""
    node = cluster.nodes()[0]
    # A restarted container has an empty disk, and may differ only in the start time of its first process.
    view = socket.gethostname(), _system.file_view_id(), _system.start_ticks(1)
    view_digest = hashlib.sha256(repr(view).encode()).hexdigest()
    return view_digest, node["NodeID"], node["NodeName"]


def was_written_here(content: bytes) -> bool:
    """Return whether a backup's driver ran on this host, which has not been lost since.

    A missing directory has then been deleted on purpose. After a reboot, the host may be a replacement with an empty
    disk. Nodes that share a machine, as in a simulated cluster, count as lost hosts once they are gone.
    """
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        connection.deserialize(content)
        row = connection.execute("select value from study where key = ?", (DRIVER,)).fetchone()
    if row is None:  # its driver had not started the experiment
        return False
    (view_digest, node_id, node_name), (own_digest, _, own_name) = stored.loads(row[0]), describe_driver()
    is_alive = any(node["NodeID"] == node_id and node["Alive"] for node in cluster.nodes())
    return bool(view_digest == own_digest and (is_alive or node_name == own_name))


def has_backups(folder: str) -> bool:
    """Return whether another host holds a backup of the experiment in `folder`, whose directory was not deleted."""
    try:
        content, _ = api.get(get_actor(f"tune:{folder}:0").read.remote(), timeout=REPLY_TIMEOUT_S)
    except MeshError as error:
        return isinstance(error, TimeoutError)  # a timeout means that the actor exists but is slow
    return not (content and was_written_here(content))


class BackupManager:
    """Maintains an experiment's backup actors from the driver, and holds the cluster-wide lease on the experiment.

    Args:
        folder: The experiment directory. Its path must be the same on all hosts.

    Attributes:
        hosts: The number of hosts in the cluster.

    Raises:
        ConfigError: Another program in the cluster is running this experiment.
    """

    def __init__(self, folder: str) -> None:
        self._name = f"tune:{folder}"
        self._actors: dict[str, Any] = {}  # {name: handle}
        self._starting: dict[str, ObjectRef[Any]] = {}  # {name: result of _create_backup}
        self._nodes: dict[str, str] = {}  # {name: ID of its node}
        self._calls: dict[str, ObjectRef[None]] = {}  # {name: the last call}
        self._checkpoints: Checkpoints = {}
        self._checked_at = time.monotonic()
        self.hosts = sum(node["Alive"] for node in cluster.nodes())
        self._lease: PlacementGroup | None = None
        if self.hosts > 1:
            try:
                self._take_lease(folder)
            except GetTimeoutError:  # the previous holder's host has just died; the mesh has detected that by now
                self._take_lease(folder)

    def _take_lease(self, folder: str) -> None:
        # A named placement group serves as the lease: its name is unique in the mesh, and is released when its program
        # exits.
        try:
            self._lease = placement_group([{"memory": 1}], name=self._name)
        except ConfigError:
            node_id = get_placement_group(self._name).id[:8].hex()
            host = next((node["NodeManagerAddress"] for node in cluster.nodes() if node["NodeID"] == node_id), node_id)
            raise ConfigError(f"the experiment in {folder} is already running on host {host}") from None

    def read(self) -> list[tuple[bytes, Checkpoints]]:
        """Return the contents of the backups left by an earlier driver."""
        backups = []
        if self.hosts > 1:
            for name in self._names():
                with contextlib.suppress(MeshError):
                    backups.append(api.get(get_actor(name).read.remote(), timeout=REPLY_TIMEOUT_S))
        return [(content, checkpoints) for content, checkpoints in backups if content]

    def write(self, statements: list[Statement], checkpoints: Checkpoints) -> None:
        """Send SQL statements and checkpoints to the backups, without waiting."""
        if self.hosts == 1:
            return
        _merge(self._checkpoints, checkpoints)
        for name, backup in self._actors.items():
            self._calls[name] = backup.write.remote(statements, checkpoints)

    def maintain(self, connection: sqlite3.Connection) -> None:
        """Start or replace backups so that up to MAX_BACKUPS other hosts have one."""
        for name, ref in list(self._starting.items()):
            if api.wait([ref], timeout=0)[0]:
                del self._starting[name]
                try:
                    backup = self._actors[name] = api.get(ref)
                except MeshError:  # its host has left, or the name was still taken; the next check retries
                    del self._nodes[name]
                else:
                    self._calls[name] = backup.initialize.remote(snapshot(connection), self._checkpoints)
        now = time.monotonic()
        if now - self._checked_at < DISCOVERY_INTERVAL_S:
            return
        self._checked_at = now
        own_node = get_runtime_context().get_node_id()
        others = [node for node in cluster.compatible_node_ids() if node != own_node]
        self.hosts = len(others) + 1
        for name in [name for name in self._actors if self._nodes[name] not in others or self._has_failed(name)]:
            del self._actors[name], self._nodes[name]
        unused_names = [name for name in self._names() if name not in self._actors and name not in self._starting]
        for name, node in zip(
            unused_names, [other for other in others if other not in self._nodes.values()], strict=False
        ):
            _kill_stale(name)
            on_node = NodeAffinitySchedulingStrategy(node)
            self._starting[name] = _create_backup.options(scheduling_strategy=on_node).remote(name)
            self._nodes[name] = node

    def _names(self) -> list[str]:
        return [f"{self._name}:{number}" for number in range(MAX_BACKUPS)]

    def _has_failed(self, name: str) -> bool:
        """Return whether the last call to a backup failed, which means that it is dead or incomplete."""
        if name not in self._calls or not api.wait([self._calls[name]], timeout=0)[0]:
            return False
        try:
            api.get(self._calls[name])
        except Exception:  # whatever the error was, the backup must be replaced
            kill(self._actors[name])
            return True
        return False

    def close(self, *, forget: bool) -> None:
        """Release the lease. If `forget` is true, also kill the backups."""
        try:
            cluster.nodes()
        except NodeDiedError:  # this host may be failing, so the backups must stay
            return
        if forget:
            self.discard()
        if self._lease is not None:
            remove_placement_group(self._lease)

    def discard(self) -> None:
        """Kill all backups, including those of an earlier driver."""
        for ref in self._starting.values():
            with contextlib.suppress(MeshError):
                kill(api.get(ref, timeout=REPLY_TIMEOUT_S))
        for backup in self._actors.values():
            kill(backup)
        if self.hosts > 1:
            for name in self._names():
                if name not in self._actors:
                    _kill_stale(name)
