"""Obtains blocks of files: from memory, from this host's cache, from another host, or from the export."""

import contextlib
from collections.abc import Callable
from typing import Any, NamedTuple

from zmesh._base.bounded import BoundedDict
from zmesh._runtime.share import protocol, sealing
from zmesh._runtime.share.mount.cache import BlockCache
from zmesh._runtime.share.mount.calls import Calls, Future, start
from zmesh._runtime.share.mount.records import Contents

IN_MEMORY_MAX = 192  # blocks
AHEAD_MAX = 64  # nothing is read ahead while this many blocks are on their way
PEER_TIMEOUT_S = 5.0  # the export sends a block itself once the host that should has sent nothing for this long


class Block(NamedTuple):
    """The result of a fetch."""

    key: bytes
    data: bytes
    details: Any = None  # of a pack


class _Expected(NamedTuple):
    holder: bytes
    data: Future


class Blocks:
    """The contents that one mount reads, or serves to other hosts.

    Args:
        send: Called with another host's node and a frame.
    """

    def __init__(self, calls: Calls, cache: BlockCache, send: Callable[[bytes, bytes], None]) -> None:
        self._calls = calls
        self._cache = cache
        self._send = send
        self._recent: BoundedDict[tuple[Contents, int], Future] = BoundedDict(IN_MEMORY_MAX)  # by (contents, index)
        self._fetching = 0
        self._unstored: dict[bytes, Block] = {}  # small blocks, by name
        self._expected: dict[bytes, _Expected] = {}  # the blocks that other hosts will send, by name
        # Those that came before the export's reply.
        self._early: BoundedDict[bytes, bytes | None] = BoundedDict(IN_MEMORY_MAX)
        self._heard_s: dict[bytes, float] = {}

    def has(self, contents: Contents, index: int) -> bool:
        """Return whether a block is here or on its way."""
        key = contents.key_of(index)
        return (contents, index) in self._recent or (bool(key) and sealing.name_of(key) in self._cache)

    def prefetch(self, contents: Contents, handle: int, index: int) -> bool:
        """Start to fetch a block, if necessary. Return False if too many are on their way."""
        if self._fetching >= AHEAD_MAX:
            return False
        if not self.has(contents, index):
            self.remember(contents, index, self.fetch(handle, index))
        return True

    async def get(self, contents: Contents, handle: int, index: int) -> bytes:
        """Return a block of an open file. It is short at the end of the file."""
        if (contents, index) in self._recent:
            with contextlib.suppress(OSError):  # it was requested through a handle that has been closed since
                return bytes((await self._recent[contents, index]).data)
        if (key := contents.key_of(index)) and (data := self.load(key)) is not None:
            return data
        self.remember(contents, index, future := self.fetch(handle, index))
        return bytes((await future).data)

    def remember(self, contents: Contents, index: int, fetched: Future) -> None:
        """Keep a block in memory for a while."""

        def verify() -> None:
            if fetched.error is None and fetched.value.data:
                contents.verify(index, fetched.value.key)

        fetched.then(verify)
        self._recent[contents, index] = fetched

    def fetch(self, handle: int, index: int) -> Future:
        """Request a block."""
        return self.request("read", handle, index)

    def request(self, *request: object) -> Future:
        """Send a request whose reply is a block; see export/sender.py."""
        start(self._fetch(request, block := Future(self._calls.moment())))
        return block

    def store(self) -> None:
        """Cache the small blocks that have arrived. Creating their files takes longer than fetching them."""
        while self._unstored:
            name, block = self._unstored.popitem()
            self._cache.put(name, sealing.seal(block.key, block.data))

    def _sealed(self, name: bytes) -> bytes | None:
        block = self._unstored.get(name)
        return self._cache.get(name) if block is None else sealing.seal(block.key, block.data)

    def load(self, key: bytes) -> bytes | None:
        """Return a block from this host's cache."""
        name = sealing.name_of(key)
        return self._unstored[name].data if name in self._unstored else sealing.unseal(key, self._cache.get(name))

    async def _fetch(self, request: tuple[Any, ...], result: Future) -> None:
        self._fetching += 1
        block = error = None
        try:
            block = await self._obtain(request)
        except OSError as failure:
            error = failure
        self._fetching -= 1
        result.resolve(block, error)

    async def _obtain(self, request: tuple[Any, ...]) -> Block:
        key, data, holder, details = await self._calls.call(*request, True)
        if data is None:
            name = sealing.name_of(key)
            if holder or name in self._expected:
                sealed = await self._expect(name, holder)
                data = sealing.unseal(key, sealed)
                if sealed is not None and data is not None:
                    self._cache.put(name, sealed)
            else:
                data = self.load(key)
            if data is not None:
                return Block(key, data, details)
            key, data, _, details = await self._calls.call(*request, False)
        if len(data) < protocol.ACKNOWLEDGED_BYTES_MIN:
            self._unstored[sealing.name_of(key)] = Block(key, data)
        else:
            self._cache.put(sealing.name_of(key), sealing.seal(key, data))
        return Block(key, data, details)

    async def _expect(self, name: bytes, holder: bytes) -> bytes | None:
        if name in self._early:
            return self._early.pop(name)
        expected = self._expected.setdefault(name, _Expected(holder, Future()))
        timers, timer = self._calls.timers, 0

        def check(now: float) -> None:
            nonlocal timer
            due_s = self._heard_s.get(expected.holder, 0.0) + PEER_TIMEOUT_S
            if now < due_s:
                timer = timers.set(due_s, check)
            else:
                self.on_gone(expected.holder)

        timer = timers.set(self._calls.now + PEER_TIMEOUT_S, check)
        if holder and holder not in self._heard_s:  # if it is no longer a member, this host's node says so at once
            self._heard_s[holder] = 0.0
            self._send(holder, protocol.encode([]))
        data: bytes | None = await expected.data
        timers.cancel(timer)
        return data

    def on_gone(self, node: bytes) -> None:
        """Give up on the blocks that another host should send."""
        self._heard_s.pop(node, None)
        if names := [name for name, expected in self._expected.items() if expected.holder == node]:
            self._calls.notify("unresponsive", node)
        for name in names:
            self._expected.pop(name).data.resolve()

    def on_block(self, node: bytes, name: bytes, data: bytes | None) -> None:
        """Handle a block from another host. None means that the host lacks it."""
        self._heard_s[node] = self._calls.now
        if name in self._expected:
            self._expected.pop(name).data.resolve(data)
        else:
            self._early[name] = data

    def on_forward(self, name: bytes, node: bytes) -> None:
        """Send a block to another host. If it is still on its way here, the hosts form a chain."""

        def send(data: bytes | None) -> None:
            self._send(node, protocol.encode([["block", name, data]]))

        if name in self._expected:
            arriving = self._expected[name].data
            arriving.then(lambda: send(arriving.value))
        else:
            send(self._sealed(name))
