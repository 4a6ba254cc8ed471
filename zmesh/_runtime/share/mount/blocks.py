"""Obtains blocks of files: from memory, from this host's cache, from another host, or from the export."""

import contextlib
from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

from zmesh._runtime.share import protocol
from zmesh._runtime.share.mount.calls import Calls, Future, start
from zmesh._runtime.share.mount.host import Cache

IN_MEMORY_MAX = 256  # blocks
AHEAD_MAX = 64  # nothing is read ahead while this many blocks are on their way
PEER_TIMEOUT_S = 5.0  # the export sends a block itself once the host that should has sent nothing for this long


class _Expected(NamedTuple):
    holder: bytes
    data: Future


class Blocks:
    """The contents that one mount reads, or serves to other hosts.

    Args:
        send: Called with another host's node and a frame.
    """

    def __init__(self, calls: Calls, cache: Cache, send: Callable[[bytes, bytes], None]) -> None:
        self.machine = ""  # see `Share`
        self._calls = calls
        self._cache = cache
        self._send = send
        self._recent: OrderedDict[tuple[object, int], Future] = OrderedDict()  # by (`Node.contents`, index)
        self._fetching = 0
        self._unstored: dict[bytes, bytes] = {}  # small blocks, by key
        self._expected: dict[bytes, _Expected] = {}  # the blocks that other hosts will send, by key
        self._early: OrderedDict[bytes, bytes | None] = OrderedDict()  # those that came before the export's reply
        self._heard_s: dict[bytes, float] = {}

    def has(self, contents: object, index: int) -> bool:
        """Return whether a block is here or on its way."""
        key = self._key(contents, index)
        return (contents, index) in self._recent or (bool(key) and key in self._cache)

    def prefetch(self, contents: object, handle: int, index: int) -> bool:
        """Start to fetch a block, if necessary. Return False if too many are on their way."""
        if self._fetching >= AHEAD_MAX:
            return False
        if not self.has(contents, index):
            self.remember(contents, index, self.fetch(handle, index))
        return True

    async def get(self, contents: object, handle: int, index: int) -> bytes:
        """Return a block of an open file. It is short at the end of the file."""
        if (contents, index) in self._recent:
            with contextlib.suppress(OSError):  # it was requested through a handle that has been closed since
                return bytes(await self._recent[contents, index])
        if (key := self._key(contents, index)) and (data := self._cache.get(key)) is not None:
            return data
        self.remember(contents, index, future := self.fetch(handle, index))
        return bytes(await future)

    def remember(self, contents: object, index: int, data: Future) -> None:
        """Keep a block in memory for a while."""
        self._recent[contents, index] = data
        if len(self._recent) > IN_MEMORY_MAX:
            self._recent.popitem(last=False)

    def fetch(self, handle: int, index: int) -> Future:
        """Request a block."""
        start(self._fetch(handle, index, data := Future()))
        return data

    def store(self) -> None:
        """Cache the small blocks that have arrived. Creating their files takes longer than fetching them."""
        while self._unstored:
            self._cache.put(*self._unstored.popitem())

    def _key(self, contents: object, index: int) -> bytes:
        return protocol.block_key(self.machine, contents, index) if isinstance(contents, bytes) else b""

    async def _fetch(self, handle: int, index: int, result: Future) -> None:
        self._fetching += 1
        data = error = None
        try:
            key, data, holder = await self._calls.call("read", handle, index, True)
            if holder:
                data = await self._expect(key, holder)
            elif data is None:
                key, data = b"", self._cache.get(key)
            if data is None:
                key, data, _ = await self._calls.call("read", handle, index, False)
            if key and len(data) < protocol.ACKNOWLEDGED_BYTES_MIN:
                self._unstored[key] = data
            elif key:
                self._cache.put(key, data)
        except OSError as failure:
            error = failure
        self._fetching -= 1
        result.resolve(data, error)

    async def _expect(self, key: bytes, holder: bytes) -> bytes | None:
        if key in self._early:
            return self._early.pop(key)
        expected = self._expected.setdefault(key, _Expected(holder, Future()))
        timers, timer = self._calls.timers, 0

        def check(now: float) -> None:
            nonlocal timer
            due_s = self._heard_s.get(expected.holder, 0.0) + PEER_TIMEOUT_S
            if now < due_s:
                timer = timers.set(due_s, check)
            else:
                self.on_gone(expected.holder)

        timer = timers.set(self._calls.now + PEER_TIMEOUT_S, check)
        if holder not in self._heard_s:  # if it is no longer a member, this host's node says so at once
            self._heard_s[holder] = 0.0
            self._send(holder, protocol.encode([]))
        data: bytes | None = await expected.data
        timers.cancel(timer)
        return data

    def on_gone(self, node: bytes) -> None:
        """Give up on the blocks that another host should send."""
        self._heard_s.pop(node, None)
        if keys := [key for key, expected in self._expected.items() if expected.holder == node]:
            self._calls.notify("unresponsive", node)
        for key in keys:
            self._expected.pop(key).data.resolve()

    def on_block(self, node: bytes, key: bytes, data: bytes | None) -> None:
        """Handle a block from another host. None means that the host lacks it."""
        self._heard_s[node] = self._calls.now
        if key in self._expected:
            self._expected.pop(key).data.resolve(data)
        else:
            self._early[key] = data
            if len(self._early) > IN_MEMORY_MAX:
                self._early.popitem(last=False)

    def on_forward(self, key: bytes, node: bytes) -> None:
        """Send a block to another host. If it is still on its way here, the hosts form a chain."""

        def send(data: bytes | None) -> None:
            self._send(node, protocol.encode([["block", key, data]]))

        if key in self._expected:
            arriving = self._expected[key].data
            arriving.then(lambda: send(arriving.value))
        else:
            send(self._unstored.get(key) or self._cache.get(key))
