"""Lends the idle actors of a pool to its busy ones, which send them chunks of calls; see shared_calls.py.

A busy actor cannot take a call from the driver. Each of its calls therefore gets a ref, which the driver resolves to
further helpers and the next such ref.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from time import monotonic
from typing import Any

from zmesh._api import functions as api
from zmesh._api import internal

CHUNKS_PER_ACTOR = 2  # the second keeps a helper busy while the borrower makes calls itself
ABSENT_S = 5.0  # a helper that is not running for this long is given up: it may have no host on which to restart


@dataclass(eq=False)
class Loan:
    """The driver's record of the actors that help one call, until that call ends."""

    actors: list[Any] = field(default_factory=list)
    promise: internal.Promise = field(default_factory=internal.Promise)

    def add(self, actors: list[Any]) -> None:
        """Tell the call of further helpers."""
        self.actors += actors
        promise, self.promise = self.promise, internal.Promise()
        promise.resolve((actors, self.promise.ref))

    def end(self) -> None:
        """Resolve the last ref, so that it can be freed."""
        self.promise.resolve(([], None))


def lend(actors: Collection[Any], loans: Collection[Loan]) -> None:
    """Give each actor to the call that has the fewest helpers."""
    added: dict[Loan, list[Any]] = {loan: [] for loan in loans}
    for actor in actors if loans else ():
        added[min(loans, key=lambda loan: len(loan.actors) + len(added[loan]))].append(actor)
    for loan, helpers in added.items():
        if helpers:
            loan.add(helpers)


class BorrowedActors:
    """The helpers of an actor's running call. It has the methods of `HelperTasks`."""

    def __init__(self, update: Any) -> None:
        self._update = update
        self._chunks: dict[Any, list[Any]] = {}  # {actor: the refs of its unfinished chunks}
        self._seen_s: dict[Any, float] = {}  # when each was first called, or last seen running
        self._stranded: set[Any] = set()  # the chunks of actors that were given up

    def capacity(self) -> int | None:
        """Return how many chunks may be in flight."""
        with internal.keeping_cpu():
            while self._update is not None and api.wait([self._update], timeout=0)[0]:
                actors, self._update = api.get(self._update)
                self._chunks |= {actor: [] for actor in actors}
        for actor, seen_s in [*self._seen_s.items()]:
            if internal.node_of_actor(actor):
                self._seen_s[actor] = monotonic()
            elif monotonic() > seen_s + ABSENT_S:
                del self._seen_s[actor]
                self._stranded.update(self._chunks.pop(actor))
        return CHUNKS_PER_ACTOR * len(self._chunks)

    def submit(self, *args: Any) -> Any:
        """Send a chunk to the least busy actor, and return its refs."""
        refs = [ref for refs in self._chunks.values() for ref in refs]
        with internal.keeping_cpu():
            finished = {*api.wait(refs, num_returns=len(refs), timeout=0, fetch_local=False)[0]} if refs else ()
        self._chunks = {actor: [ref for ref in refs if ref not in finished] for actor, refs in self._chunks.items()}
        actor = min(self._chunks, key=lambda actor: len(self._chunks[actor]))
        report, unused = actor.work.options(num_returns=2, max_task_retries=0).remote(*args)
        self._chunks[actor].append(report)
        self._seen_s.setdefault(actor, monotonic())
        return report, unused

    def take_back(self, ref: Any) -> bool:
        """Cancel a chunk if its actor was given up, and return whether it was."""
        if is_stranded := ref in self._stranded:
            api.cancel(ref)
        return is_stranded
