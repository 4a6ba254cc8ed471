"""The named actor through which the members of a group find each other, and learn that one of them has failed.

It is detached, so that the member that created it can leave first, and it exits with its last member. Members may reuse
a name while others are still in the previous group, so one actor can serve several groups.

Programs share a namespace, so two of them may use the same name by accident, or form one group on purpose. Each member
therefore has a *scope*, normally its job ID, and first joins the members with the same scope. Incomplete groups whose
ranks complement each other are merged only after no member has joined for `MERGE_DELAY_S`, or just before a timeout.
"""

import asyncio
import contextlib
import time
from collections import defaultdict
from typing import Any

from zmesh.actor import kill
from zmesh.exceptions import ConfigError, MeshError
from zmesh.runtime_context import get_runtime_context

# The scope prefix for members that were passed to `create_collective_group`. They never merge with another scope.
EXPLICIT_SCOPE_PREFIX = b"listed:"
MERGE_DELAY_S = 30.0
MERGE_POLL_S = 0.1


class _Membership:
    """The state of one group."""

    def __init__(self, size: int, backend: str, scope: bytes) -> None:
        self.size, self.backend, self.scope = size, backend, scope
        self.joined_at = 0.0  # when the latest member joined
        self.merged_into: _Membership | None = None
        self.spans_programs = False
        self.ranks: set[int] = set()
        self.values: defaultdict[str, dict[int, Any]] = defaultdict(dict)  # {step: {rank: its value}}
        self.failure = ""

    @property
    def is_forming(self) -> bool:
        return not (self.failure or self.merged_into) and len(self.ranks) < self.size

    @property
    def current(self) -> "_Membership":
        """The group into which this one was merged, or else this one."""
        return self.merged_into or self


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
        group = self._latest.setdefault(scope, _Membership(size, backend, scope))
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
        group.joined_at = time.monotonic()

    def _merge(self, group: _Membership, *, is_last_chance: bool) -> None:
        """Complete a group by merging it with groups of other scopes, if that is possible and the delay has passed."""
        parts, ranks = [group], set(group.ranks)
        for other in self._latest.values():
            is_compatible = (other.size, other.backend) == (group.size, group.backend)
            is_listed = any(part.scope.startswith(EXPLICIT_SCOPE_PREFIX) for part in (group, other))
            if other.is_forming and is_compatible and not is_listed and ranks.isdisjoint(other.ranks):
                parts.append(other)
                ranks |= other.ranks
        spans_programs = len(parts) > 1
        is_due = is_last_chance or time.monotonic() - max(part.joined_at for part in parts) >= MERGE_DELAY_S
        if len(ranks) < group.size or (spans_programs and not is_due):
            return
        group.ranks, group.spans_programs = ranks, spans_programs
        for part in parts[1:]:
            part.merged_into = group
            for step, values in part.values.items():
                group.values[step] |= values
        self._members = {token: (joined.current, rank) for token, (joined, rank) in self._members.items()}

    async def spans_programs(self, token: bytes) -> bool:
        """Return whether a member's group was completed with the members of other programs."""
        return self._members[token][0].spans_programs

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
        group.values[step][rank] = value
        deadline = time.monotonic() + timeout_s
        async with self._changed:
            self._changed.notify_all()
            while True:
                group, remaining_s = group.current, deadline - time.monotonic()
                if group.is_forming:
                    self._merge(group, is_last_chance=remaining_s <= 0)
                values = group.values[step]
                if len(values) == group.size or group.failure or remaining_s <= 0:
                    break
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(min(remaining_s, MERGE_POLL_S)):
                        await self._changed.wait()
        if missing := [rank for rank in range(group.size) if rank not in values]:
            await self._fail(group, f"the ranks {missing} did not join within {timeout_s:g} s (see gloo_timeout)")
            return group.failure
        return [values[rank] for rank in range(group.size)]

    async def failure(self, token: bytes) -> str:
        """Wait until a member's group fails, and return the reason. Also returns when the member has left."""
        group, _ = self._members[token]
        async with self._changed:
            await self._changed.wait_for(lambda: group.current.failure or token not in self._members)
        return group.current.failure

    async def leave(self, token: bytes, failure: str) -> None:
        """Finish a member's `stay` call. If `failure` is not empty, the whole group fails with that reason."""
        if token in self._members:
            await self._fail(self._members[token][0], failure)
        self._departures[token].set()

    async def _fail(self, group: _Membership, reason: str) -> None:
        group.current.failure = group.current.failure or reason
        async with self._changed:
            self._changed.notify_all()
