"""The copies of remote objects that this process reads. Each is requested once and released when unused.

The node keeps the copies of its host and fetches each only once (_core/store/copies.py). An ObjectID never gets another
value, so a copy is never stale. This module knows nothing of tasks or object table entries.
"""

from typing import Any, ClassVar

from zmesh._core.effects import Effect, Send
from zmesh._core.records import Copy, Handles
from zmesh._wire.ids import NODE_ID_BYTES, ObjectID, PeerID
from zmesh._wire.messages import ERROR, PENDING, STORED, Failure, Location, Pull, Pulled, ReleaseCopies


class Pulls:
    """The local copies of remote objects that one process is using.

    Args:
        node: PeerID of this host's node.
    """

    def __init__(self, node: PeerID, effects: list[Effect]) -> None:
        self._node = node
        self._effects = effects
        self._copies: dict[ObjectID, Copy] = {}
        self.lost: Failure | None = None  # the error with which all requests fail once the local node is gone

    def is_remote(self, location: Location) -> bool:
        """Return whether this process must send Pull to its node before reading the data at `location`.

        That applies to remote data, and also to segments that the local node wrote. Such segments hold cached copies,
        which the node may delete unless a client has requested them.
        """
        _, _, producer = location
        return producer[:NODE_ID_BYTES] != self._node[:NODE_ID_BYTES] or producer == self._node

    def want(self, oid: ObjectID, location: Location) -> Copy:
        """Return the local copy of a remote object and increment its use count. Request it from the node if needed."""
        copy = self._copies.get(oid)
        if copy is None or copy.status == ERROR:  # retry a failed copy, since the object may have moved
            copy = self._copies[oid] = Copy(oid, location)
            if self.lost is not None:
                copy.status, copy.value = ERROR, self.lost
            else:
                Send.merge(self._effects, self._node, Pull([(oid, *location)]))
        copy.users += 1
        return copy

    def pending(self) -> dict[ObjectID, Location]:
        """Return the objects that have been requested, but have not arrived."""
        return {oid: copy.source for oid, copy in self._copies.items() if copy.status == PENDING}

    def use(self, copy: Copy) -> None:
        """Increment the use count of a copy that is already in use."""
        assert copy.users > 0
        copy.users += 1

    def drop(self, copy: Copy, *, is_final: bool = False) -> None:
        """Decrement a copy's use count, and release the copy if the count reaches zero.

        Args:
            is_final: Whether no other process can be reading or fetching the object. The node then reuses the copy's
                memory at once, instead of caching the copy.
        """
        copy.is_final |= is_final  # the last user may be an array that outlives its task
        copy.users -= 1
        assert copy.users >= 0
        if not copy.users:
            if self._copies.get(copy.oid) is copy:
                del self._copies[copy.oid]
            release = Send.merge(self._effects, self._node, ReleaseCopies([(copy.oid, True)]))
            if copy.is_final:
                release.final.append(copy.oid)

    def pulled(self, objects: list[Any]) -> None:
        """Handle the node's reply to Pull, which contains a local location or an error for each requested object."""
        for oid, status, value in objects:
            copy = self._copies.get(oid)
            if copy is not None and copy.status == PENDING:
                self._set(copy, status, value)

    def _set(self, copy: Copy, status: int, value: Any) -> None:
        assert status in (STORED, ERROR)
        copy.status, copy.value = status, value
        waiters, copy.waiters = copy.waiters, []
        for waiter in waiters:
            waiter(copy)

    def lose_node(self, error: Failure) -> None:
        """Fail all pending and future requests for copies, because the local node is gone."""
        self.lost = error
        for copy in list(self._copies.values()):
            if copy.status == PENDING:
                self._set(copy, ERROR, error)

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        for oid, copy in self._copies.items():
            assert copy.oid == oid
            assert copy.users > 0
            assert copy.status == PENDING or not copy.waiters

    handles: ClassVar[Handles] = {Pulled: lambda self, _, message, now: self.pulled(message.objects)}
