"""Makes all other hosts distrust their caches, so that a change is visible everywhere when its call returns.

A host trusts a reply for less than LEASE_S from the time of its request. So one that has asked nothing for that long
needs no notice, and one that does not respond delays the others by no more than that.

Source: leases, Gray and Cheriton, SOSP 1989.
"""

import itertools
from collections.abc import Callable
from typing import Any, NamedTuple

from zmesh._runtime.share.protocol import LEASE_S


class _Publication(NamedTuple):
    node: bytes
    number: int
    awaited: dict[bytes, int]  # the notice that each other host has yet to confirm
    until_s: float


class Leases:
    """The hosts that may have something cached."""

    def __init__(self, send: Callable[[bytes, list[Any]], None]) -> None:
        self._send = send
        self._notices = itertools.count(1)
        self._until_s: dict[bytes, float] = {}
        self._unconfirmed: dict[bytes, int] = {}  # the notice that each host has got since its last request
        self._publications: list[_Publication] = []

    def renew(self, node: bytes, now: float) -> None:
        """Note that a host gets a reply which it may cache."""
        self._until_s[node] = now + LEASE_S
        self._unconfirmed.pop(node, None)

    def publish(self, node: bytes, number: int, now: float) -> None:
        """Reply to a request once no other host trusts what it has cached so far."""
        self._until_s = {other: until_s for other, until_s in self._until_s.items() if until_s > now}
        awaited = {}
        for other in self._until_s.keys() - {node}:
            if other not in self._unconfirmed:
                self._unconfirmed[other] = next(self._notices)
                self._send(other, ["outdate", self._unconfirmed[other]])
            awaited[other] = self._unconfirmed[other]
        self._publications.append(_Publication(node, number, awaited, now + LEASE_S))

    def confirmed(self, node: bytes, notice: int) -> None:
        """Handle a host's confirmation of a notice."""
        if self._unconfirmed.get(node) == notice:
            del self._unconfirmed[node]
            self._until_s.pop(node, None)
        for publication in self._publications:
            if publication.awaited.get(node) == notice:
                del publication.awaited[node]

    def poll(self, now: float) -> float | None:
        """Send the replies that are due, and return the seconds until another is."""
        waiting = []
        for publication in self._publications:
            if publication.awaited and now < publication.until_s:
                waiting.append(publication)
            else:
                self._send(publication.node, ["reply", publication.number, None])
        self._publications = waiting
        return waiting[0].until_s - now if waiting else None
