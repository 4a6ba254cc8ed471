"""The contents of small files, which are fetched together with their neighbours.

A *pack* is one block with the contents of several files of a directory. Its members depend only on their names and
sizes, so hosts ask for equal packs, which they pass on to each other and keep for later programs like any block.
"""

import contextlib
import stat
import zlib
from collections import OrderedDict
from math import inf

import msgpack

from zmesh._runtime.share.mount.blocks import Blocks
from zmesh._runtime.share.mount.calls import Calls, Future
from zmesh._runtime.share.mount.listings import AGE_S, Listing, Listings, Packed
from zmesh._runtime.share.mount.records import Node, Worker
from zmesh._runtime.share.protocol import BLOCK_BYTES, PACK_FILES_MAX, RECORD, SMALL_BYTES_MAX

FILE_BYTES = 2 << 10  # what a file counts, beyond its contents
IN_MEMORY_BYTES_MAX = 16 << 20
_PACK_BYTES = 16 << 10  # what a pack counts towards that, beyond its contents
AHEAD_MAX = 16  # packs
# What is fetched in advance is limited to a multiple of what has been used, and this much more.
GAIN, CREDIT_BYTES_MIN, CREDIT_BYTES_MAX = 4, 1 << 20, 16 << 20


class Packs:
    """The small files of one mount."""

    def __init__(self, calls: Calls, blocks: Blocks, listings: Listings) -> None:
        self._calls = calls
        self._blocks = blocks
        self._listings = listings
        self._recent: OrderedDict[bytes, tuple[list[bytes], int]] = OrderedDict()  # {key: (contents, their size)}
        self._recent_bytes = 0
        self._credit_bytes = CREDIT_BYTES_MIN

    async def contents(self, node: Node, directory: Node, worker: Worker) -> tuple[bytes, bytes] | None:
        """Return the version and the contents of a small file, or None if it must be opened at the export."""
        listing, horizon_s = self._listings.of(directory), self._listings.horizon_of_open_files(worker)
        if self._listings.is_exact(worker):
            horizon_s = max(horizon_s, worker.looked_s)
        if (found := self._get(listing, node, horizon_s)) is None:
            coming = listing.coming.get(node.name)
            if coming is None or coming.asked_s <= horizon_s:
                coming = self._fetch_around(listing, directory, node.name, horizon_s)
            with contextlib.suppress(OSError):
                await coming
            found = self._get(listing, node, horizon_s)
        if found is not None and found[0] != node.contents.version:
            self._credit_bytes = min(self._credit_bytes + GAIN * (len(found[1]) + FILE_BYTES), CREDIT_BYTES_MAX)
        return found

    def _get(self, listing: Listing, node: Node, horizon_s: float) -> tuple[bytes, bytes] | None:
        packed = listing.packed.get(node.name)
        if packed is None or packed.checked_s <= horizon_s or packed.stamp != node.attributes.stamp:
            return None
        if packed.key in self._recent:
            self._recent.move_to_end(packed.key)
        elif (data := self._blocks.load(packed.key)) is not None:
            self._keep(packed.key, data)
        else:
            return None
        return b"%b%d" % (packed.key, packed.position), self._recent[packed.key][0][packed.position]

    def _keep(self, key: bytes, data: bytes) -> None:
        if key not in self._recent:
            contents = msgpack.unpackb(data)
            self._recent[key] = contents, (nbytes := len(data) + _PACK_BYTES)
            self._recent_bytes += nbytes
            while self._recent_bytes > IN_MEMORY_BYTES_MAX and len(self._recent) > 1:
                self._recent_bytes -= self._recent.popitem(last=False)[1][1]

    def _fetch_around(self, listing: Listing, directory: Node, name: bytes, horizon_s: float) -> Future:
        """Request a file's pack, and from the second miss on also the following ones."""
        was_missed, listing.missed_s = self._calls.now < listing.missed_s + AGE_S, self._calls.now
        if self._credit_bytes <= 0 or name not in listing.records or name in listing.singles:
            return self.fetch(directory, [name])
        if listing.partition is None:
            listing.partition = _partition(listing.records)
        packs, indexes = listing.partition
        if name not in indexes:
            return self.fetch(directory, [name])
        first = self._buy(listing, directory, packs[indexes[name]])
        if not was_missed:
            return first
        for step in range(1, min(AHEAD_MAX, len(packs))):
            names = packs[(indexes[name] + step) % len(packs)]
            packed = listing.packed.get(names[0])
            is_here = (packed is not None and packed.checked_s > horizon_s) or names[0] in listing.coming
            if self._credit_bytes > 0 and not is_here and _suffix(names[0]) == _suffix(name):
                self._buy(listing, directory, names)
        return first

    def _buy(self, listing: Listing, directory: Node, names: list[bytes]) -> Future:
        self._credit_bytes -= sum(RECORD.unpack(listing.records[name])[3] + FILE_BYTES for name in names)
        return self.fetch(directory, names)

    def fetch(self, directory: Node, names: list[bytes]) -> Future:
        """Request the contents of some files as one pack."""
        listing = self._listings.of(directory)
        known = listing.packed.get(names[0])
        reply = self._blocks.request("pack", directory.place(), names, known.key if known else b"")
        for name in names:
            listing.coming[name] = reply

        def arrived() -> None:
            key, data, stamps = reply.value or (b"", b"", [None] * len(names))
            if data:
                self._keep(key, data)
            for position, (name, stamp) in enumerate(zip(names, stamps, strict=True)):
                if listing.coming.get(name) is reply:
                    del listing.coming[name]
                    if stamp is not None:
                        listing.packed[name] = Packed(stamp[0], key, position, inf if stamp[1] else reply.asked_s)
            self._listings.weigh(listing)

        reply.then(arrived)
        return reply


def _suffix(name: bytes) -> bytes:
    stem, _, suffix = name.rpartition(b".")
    return suffix if stem and not suffix.isdigit() else b""


def _partition(records: dict[bytes, bytes]) -> tuple[list[list[bytes]], dict[bytes, int]]:
    """Divide a directory's small files into packs of one suffix and about a block. A new file changes only one pack."""
    sizes = {}
    for name, record in records.items():
        _, mode, _, size, *_ = RECORD.unpack(record)
        if stat.S_ISREG(mode) and size <= SMALL_BYTES_MAX:
            sizes[name] = size + FILE_BYTES
    packs: list[list[bytes]] = []
    indexes, open_suffix, nbytes = {}, None, 0
    for suffix, name in sorted((_suffix(name), name) for name in sizes):
        if suffix != open_suffix:
            packs.append([])
            open_suffix, nbytes = suffix, 0
        packs[-1].append(name)
        indexes[name] = len(packs) - 1
        nbytes += sizes[name]
        is_full = nbytes >= 3 * BLOCK_BYTES or len(packs[-1]) >= PACK_FILES_MAX
        if is_full or zlib.crc32(name) % BLOCK_BYTES < sizes[name]:
            open_suffix = None
    return packs, indexes
