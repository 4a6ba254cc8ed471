"""Local copies of remote objects. Each is fetched once, shared by this host's clients, and cached for a while.

A copy's *users* are the clients that requested it and still need it. An unused copy stays until it expires, its object
is freed or its space is needed. Objects are immutable, so a copy is never stale. _core/store/object_transfer.py and
_runtime/network/bulk.py transfer the data. The runtime aborts transfers from a lost node, and reports each through
`Copies.fetched`.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any

from zmesh._base.dataclass import dataclass, field
from zmesh._core.effects import DropCopies, Effect, FetchCopy, Send
from zmesh._core.object_values import error_text
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, ObjectID, PeerID
from zmesh._wire.messages import ERROR, PENDING, STORED, Location, Pulled

FULL_TRIES = 5  # how many times a transfer is tried if the store is full; each try waits about a second for space
FULL_PAUSE_S = 0.2
UNUSED_S = 30.0  # how long an unused copy is cached, since later tasks often take the same argument
SCAN_INTERVAL_S = 0.1  # the minimum time between two scans for unused copies that have expired
# The most recent arguments of finished calls are cached up to this total size, because a later call may repeat them.
# Most are never read again, and deleting the older ones lets new transfers reuse their memory.
ARGUMENT_BYTES_MAX = 64 << 20


@dataclass(slots=True)
class HostCopy:
    """This host's copy of one remote object."""

    segment: int
    nbytes: int
    producer: PeerID
    status: int = PENDING
    value: Any = None
    users: dict[PeerID, int] = field(default_factory=dict)  # the number of unreleased requests per client; never 0
    waiting: dict[PeerID, bool] = field(default_factory=dict)
    clean: bool = True  # False once a reader has died, after which the segment must not be reused
    unused_s: float = 0.0  # when the last user released the copy
    tries: int = 1
    requests: int = 0
    is_freed: bool = False  # by its owner, so it is deleted as soon as it is unused


class Copies:
    """One node's cache of remote objects. It emits FetchCopy and DropCopies, and replies to clients with Pulled.

    Args:
        node: PeerID of the node process, which can request copies just as clients do.
        reachable: Returns whether a node is a member of the mesh.
        copied: Called with (object, error or "") when a copy requested with `keep` has arrived or failed.
    """

    def __init__(
        self,
        node: PeerID,
        effects: list[Effect],
        timers: Timers,
        *,
        reachable: Callable[[NodeID], bool],
        copied: Callable[[ObjectID, str], None],
    ) -> None:
        self._node = node
        self._copied = copied
        self._effects = effects
        self._timers = timers
        self._reachable = reachable
        self._copies: dict[ObjectID, HostCopy] = {}
        self._arguments: OrderedDict[ObjectID, int] = OrderedDict()  # sizes of copies that only their own call has read
        self._argument_bytes = 0
        self._timer = 0

    def __len__(self) -> int:
        return len(self._copies)

    def pull(self, peer: PeerID, objects: list[Any], now: float) -> None:
        """Handle a client's request for local copies of remote objects. Reply as each transfer succeeds or fails."""
        del now
        for oid, segment, nbytes, producer in objects:
            self._use(peer, oid, segment, nbytes, producer)

    def keep(self, oid: ObjectID, segment: int, nbytes: int, producer: PeerID) -> None:
        """Fetch a copy on this node's own behalf, and keep it until `drop`."""
        self._use(self._node, oid, segment, nbytes, producer)

    def _use(self, peer: PeerID, oid: ObjectID, segment: int, nbytes: int, producer: PeerID) -> None:
        copy = self._copies.get(oid)
        if copy is None or copy.status == ERROR:
            # Retry a failed transfer, since the object may have moved. Keep the use counts, because the clients that
            # requested the failed copy will still release it.
            users = copy.users if copy is not None else {}
            copy = self._copies[oid] = HostCopy(segment, nbytes, producer, users=users)
            # Fetch from the node that wrote the object or, if that node has left, from the owner's node.
            if self._reachable(producer[:NODE_ID_BYTES]) or self._reachable(oid[:NODE_ID_BYTES]):
                self._effects.append(FetchCopy(oid, segment, nbytes, producer))
            else:
                self._lost(copy, oid, "the node that stores it is gone")
        copy.users[peer] = copy.users.get(peer, 0) + 1
        copy.requests += 1
        self._argument_bytes -= self._arguments.pop(oid, 0)
        if copy.status == PENDING:
            copy.waiting[peer] = True
        else:
            self._reply(peer, oid, copy)

    def _reply(self, peer: PeerID, oid: ObjectID, copy: HostCopy) -> None:
        if peer == self._node:
            self._copied(oid, error_text(copy.value) if copy.status == ERROR else "")
        else:
            Send.merge(self._effects, peer, Pulled([(oid, copy.status, copy.value)]))

    def _lost(self, copy: HostCopy, oid: ObjectID, why: str, name: str = "ObjectLostError") -> None:
        copy.status = ERROR
        copy.value = (name, f"object {oid.hex()} could not be copied here: {why}", {})

    def fetched(self, oid: ObjectID, location: Any, error: str, now: float, *, full: bool = False) -> None:
        """Handle a finished or failed transfer.

        On success, `location` is the (segment, nbytes, producer) of the local copy. On failure, `error` is set.

        Args:
            full: Whether the transfer failed only for lack of space. Either this host has no space for the data, or the
                source has no space to restore the data from disk.
        """
        copy = self._copies.get(oid)
        if copy is None or copy.status != PENDING:
            if location is not None and copy is None:
                self._effects.append(DropCopies([oid], clean=True))
            return
        if full and copy.tries < FULL_TRIES and any(peer != self._node for peer in copy.users):
            copy.tries += 1
            self._timers.set(now + FULL_PAUSE_S, lambda then: self._fetch_again(oid, copy))
            return
        if error:
            self._lost(copy, oid, error, "StoreFullError" if full else "ObjectLostError")
        else:
            copy.status, copy.value = STORED, tuple(location)
        waiting, copy.waiting = copy.waiting, {}
        for peer in waiting:
            self._reply(peer, oid, copy)
        if not copy.users:
            copy.unused_s = now
            self._schedule_expiry(now)

    def _fetch_again(self, oid: ObjectID, copy: HostCopy) -> None:
        if self._copies.get(oid) is copy:
            self._effects.append(FetchCopy(oid, copy.segment, copy.nbytes, copy.producer))

    def release(self, peer: PeerID, objects: list[Any], now: float, final: Sequence[ObjectID] = ()) -> None:
        """Decrement a client's use count of each of these copies.

        Those in `final` are freed if the client owns them. The others are the arguments of a finished call.
        """
        for oid, clean in objects:
            copy = self._copies.get(oid)
            if copy is not None and peer in copy.users:
                copy.clean = copy.clean and clean
                copy.users[peer] -= 1
                if not copy.users[peer]:
                    self._remove_user(copy, peer, now)
        for oid in final:
            if oid in self._copies and oid.startswith(peer):
                self._copies[oid].is_freed = True
        copies = {oid: self._copies[oid] for oid in (*(oid for oid, _ in objects), *final) if oid in self._copies}
        unused = {oid: copy for oid, copy in copies.items() if not copy.users and copy.status != PENDING}
        self._drop([oid for oid, copy in unused.items() if copy.is_freed])
        self._keep_arguments({oid: unused[oid] for oid in final if oid in unused})

    def _keep_arguments(self, unused: dict[ObjectID, HostCopy]) -> None:
        """Keep the copies that only one finished call has used, within a limit on their total size."""
        for oid, copy in unused.items():
            if copy.requests == 1 and not copy.is_freed and oid not in self._arguments:
                self._arguments[oid] = copy.nbytes
                self._argument_bytes += copy.nbytes
        while self._argument_bytes > ARGUMENT_BYTES_MAX:
            self._drop([next(iter(self._arguments))])

    def _remove_user(self, copy: HostCopy, peer: PeerID, now: float) -> None:
        del copy.users[peer]
        copy.waiting.pop(peer, None)
        if not copy.users:
            copy.unused_s = now
            self._schedule_expiry(now)

    def location_of(self, oid: ObjectID) -> Location | None:
        """Return the (segment, nbytes, producer) of the local copy, or None."""
        copy = self._copies.get(oid)
        return copy.value if copy is not None and copy.status == STORED else None

    def drop(self, oid: ObjectID) -> None:
        """Release a copy that was requested with `keep`, because the object is freed or lost.

        The copy is deleted unless a client is using it.
        """
        copy = self._copies[oid]
        del copy.users[self._node]
        copy.waiting.pop(self._node, None)
        if not copy.users:
            self._drop([oid])

    def client_gone(self, peer: PeerID, now: float) -> None:
        """Release the copies that a dead client was using.

        The segments are not reused, because the client's child processes may still map them.
        """
        for copy in self._copies.values():
            if peer in copy.users:
                copy.clean = False
                self._remove_user(copy, peer, now)

    def awaited_by(self, is_wanted: Callable[[PeerID], bool]) -> dict[PeerID, dict[ObjectID, Location]]:
        """Return the transfers that each client is waiting for, among the clients that `is_wanted` selects."""
        awaited: dict[PeerID, dict[ObjectID, Location]] = {}
        for oid, copy in self._copies.items():
            for peer in copy.waiting:
                awaited.setdefault(peer, {})[oid] = (copy.segment, copy.nbytes, copy.producer)
        return {peer: objects for peer, objects in awaited.items() if is_wanted(peer)}

    def stored_objects(self) -> list[ObjectID]:
        """Return the IDs of the remote objects that have a complete copy on this host."""
        return [oid for oid, copy in self._copies.items() if copy.status == STORED]

    def free_space(self) -> None:
        """Delete every cached copy that is not in use. Called when the store is full."""
        self._drop([oid for oid, copy in self._copies.items() if not copy.users and copy.status != PENDING])

    def _schedule_expiry(self, unused_s: float) -> None:
        """Schedule the expiry of a copy that became unused at `unused_s`, unless the timer is already running."""
        if not self._timer:
            self._timer = self._timers.set(unused_s + UNUSED_S, self._expire)

    def _expire(self, now: float) -> None:
        self._timer = 0
        old = [oid for oid, copy in self._copies.items() if not copy.users and copy.unused_s + UNUSED_S <= now + 1e-6]
        self._drop([oid for oid in old if self._copies[oid].status != PENDING])
        since = [copy.unused_s for copy in self._copies.values() if not copy.users and copy.status != PENDING]
        if since:
            self._schedule_expiry(max(min(since), now - UNUSED_S + SCAN_INTERVAL_S))

    def _drop(self, oids: list[ObjectID]) -> None:
        for clean in (True, False):
            dropped = [oid for oid in oids if self._copies[oid].clean == clean and self._copies[oid].status == STORED]
            if dropped:
                self._effects.append(DropCopies(dropped, clean))
        for oid in oids:
            del self._copies[oid]
            self._argument_bytes -= self._arguments.pop(oid, 0)

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        assert self._argument_bytes == sum(self._arguments.values())
        assert not any(self._copies[oid].users for oid in self._arguments)
        for copy in self._copies.values():
            assert all(count > 0 for count in copy.users.values())
            assert copy.status == PENDING or not copy.waiting
            assert all(peer in copy.users for peer in copy.waiting)
