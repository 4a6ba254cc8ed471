"""The named actor through which the members of a group find each other, and learn that one of them has failed.

It is detached, so that the member that created it can leave first, and it exits with its last member. Members may reuse
a name while others are still in the previous group, so one actor can serve several groups.

Several programs may use the same name. Each member therefore has a *scope*, normally its program's namespace, and
joins only the members with the same scope.
"""

import asyncio
import contextlib
from collections import defaultdict
from typing import Any

from zmesh._base.own_work import own_work
from zmesh.actor import kill
from zmesh.exceptions import ConfigError, MeshError
from zmesh.runtime_context import get_runtime_context


class _Membership:
    """The state of one group."""

    def __init__(self, size: int, backend: str) -> None:
        self.size, self.backend = size, backend
        self.ranks: set[int] = set()
        self.values: defaultdict[str, dict[int, Any]] = defaultdict(dict)  # {step: {rank: its value}}
        self.failure = ""

    @property
    def is_forming(self) -> bool:
        return not self.failure and len(self.ranks) < self.size


@own_work
class Rendezvous:
    """The actor. A member identifies itself by a random token."""

    def __init__(self) -> None:
        self._latest: dict[bytes, _Membership] = {}  # the group that is forming in each scope
        self._members: dict[bytes, tuple[_Membership, int]] = {}  # {token: (its group, its rank)}
        self._departures: defaultdict[bytes, asyncio.Event] = defaultdict(asyncio.Event)
        self._monitors: dict[bytes, asyncio.Task[None]] = {}
        self._changed = asyncio.Condition()
        self._is_exiting = False

    async def stay(self, token: bytes) -> None:
        """Return when a member leaves. The member owns this call's ref, which therefore fails if it dies."""
        await self._departures[token].wait()
        del self._departures[token]

    async def join(self, token: bytes, scope: bytes, stay: list[Any], rank: int, size: int, backend: str) -> None:
        """Add a member to the group that is forming. `stay` is a list with the ref of the member's `stay` call."""
        if self._is_exiting:
            await asyncio.Future()  # block until this actor exits; the caller then retries with a new one
        self._latest = {key: group for key, group in self._latest.items() if group.is_forming}
        group = self._latest.setdefault(scope, _Membership(size, backend))
        if rank in group.ranks or (size, backend) != (group.size, group.backend):
            problem = (
                f"rank {rank} of {size} with {backend} cannot join the ranks {sorted(group.ranks)} of {group.size} "
                f"with {group.backend}. Members need distinct ranks, and the same world_size and backend"
            )
            await self._fail(group, problem)
            raise ConfigError(problem)
        group.ranks.add(rank)
        self._members[token] = group, rank
        self._monitors[token] = asyncio.create_task(self._monitor(token, stay[0]))

    async def _monitor(self, token: bytes, stay: Any) -> None:
        """Remove a member when it leaves or dies."""
        group, rank = self._members[token]
        failure = ""
        try:
            await stay
        except MeshError:
            if token in self._departures:
                failure = f"rank {rank} has died"
                self._departures[token].set()
        del self._members[token]
        await self._fail(group, failure)
        del self._monitors[token]
        if not self._members:
            self._is_exiting = True
            kill(get_runtime_context().current_actor)

    async def exchange(self, token: bytes, step: str, value: Any, timeout_s: float) -> list[Any] | str:
        """Return the value of every rank for a step, or the reason why the group has failed."""
        group, rank = self._members[token]
        values = group.values[step]
        values[rank] = value
        async with self._changed:
            self._changed.notify_all()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._changed.wait_for(lambda: len(values) == group.size or group.failure)
        if missing := [rank for rank in range(group.size) if rank not in values]:
            await self._fail(group, f"the ranks {missing} did not join within {timeout_s:g} s (see gloo_timeout)")
            return group.failure
        return [values[rank] for rank in range(group.size)]

    async def failure(self, token: bytes) -> str:
        """Wait until a member's group fails, and return the reason. Also returns when the member has left."""
        group, _ = self._members[token]
        async with self._changed:
            await self._changed.wait_for(lambda: group.failure or token not in self._members)
        return group.failure

    async def leave(self, token: bytes, failure: str) -> None:
        """Finish a member's `stay` call. If `failure` is not empty, the whole group fails with that reason."""
        if token in self._members:
            await self._fail(self._members[token][0], failure)
        self._departures[token].set()

    async def _fail(self, group: _Membership, reason: str) -> None:
        group.failure = group.failure or reason
        async with self._changed:
            self._changed.notify_all()
