"""The names and attributes that this host has cached, and the rule for when a worker may be shown them.

Everything here carries the moment at which the export was asked for it. A worker is shown only what was asked for after
its *horizon*, which is the latest of these:

- AGE_S ago;
- when the worker last got a message that may tell of changes, or took a lock (`Worker.outdated_s`);
- when the export last told this host to distrust its cache, or a reply showed that older ones were outdated.

This host's own changes are entered as they are sent. A directory is surveyed as a whole if that takes no longer than
the round trips for the names that were looked up in it, so a cache that is of no use at most doubles the time.
"""

import contextlib
import functools
import re
import stat
from collections import OrderedDict, deque
from collections.abc import Iterable
from math import inf
from typing import Any, NamedTuple

from zmesh._base.dataclass import dataclass, field
from zmesh._runtime.share.mount.calls import Calls, Future
from zmesh._runtime.share.mount.records import Node, Worker
from zmesh._runtime.share.protocol import (
    ENTRIES_MAX,
    LEASE_S,
    RECORD,
    Attributes,
    ExplainedError,
    Listed,
    matched_form,
)

KERNEL_S = 0.1  # for which the kernel may keep attributes
AGE_S = LEASE_S - 2 * KERNEL_S
ENTRY_S = 5e-6  # about what an entry adds to a survey
PAUSE_SHARE = 4  # the next survey waits for this many times the cost of the last, and so serves more workers
ROOM_MIN = 200  # the entries that are worth a round trip, however short it is
SINGLES_MAX = 4096  # the names of one directory that are cached apart from its listing
DIRECTORIES_MAX = 64  # in one survey
NEARBY_MAX, NEARBY_ENTRIES_MAX = 1000, 2000  # the directories that may be surveyed in advance, and their room in one
NAME_BYTES_MAX = 255
_TICK_NS = 20_000_000  # by which a file's times may precede its change
_DIRECTORY_ENTRIES = 8  # what the memory of a listing itself counts as


@dataclass(slots=True)
class Entry:
    """What is known about one name. Without attributes, it does not exist."""

    attributes: Attributes | None
    checked_s: float
    pending: Future | None = None  # the reply to this host's last change of it, until that has arrived
    node: Node | None = None  # the one that this change gives the name
    error: ExplainedError | None = None  # why it is hidden
    is_doubtful: bool = False  # whether a listing may differ, since it is another spelling, or its change has failed


class Packed(NamedTuple):
    """Where the contents of a small file are; see packs.py."""

    stamp: bytes
    key: bytes
    position: int
    checked_s: float  # infinite if the stamp shows all changes


@dataclass(slots=True, eq=False)
class Listing:
    """What is known about one directory."""

    place: object  # see `Node.place`
    number: int = 0  # of the node that has this place
    attributes: Attributes | None = None
    token: int = 0
    records: dict[bytes, bytes] = field(default_factory=dict)
    checked_s: float = -inf  # of the records
    singles: dict[bytes, Entry] = field(default_factory=dict)  # what has been learnt or changed since
    variants: set[bytes] = field(default_factory=set)  # the folded forms of those names that differ from them
    count: int = 0  # how many entries it has at least
    uses: int = 0  # the lookups since the last survey
    used_s: float = -inf
    failed_s: float = -inf  # when a survey has last failed
    survey: Future | None = None  # the latest
    is_writable: bool = False
    has_room: bool = False
    special: str = ""  # see `Listed`
    rules_s: float = -inf  # when these three were asked for
    has_modes: bool = False  # whether a mode has been set in it, which not all file systems allow
    is_being_read: bool = False  # whether the last file that was opened in it was small, and opened for reading
    packed: dict[bytes, Packed] = field(default_factory=dict)
    coming: dict[bytes, Future] = field(default_factory=dict)  # the outstanding pack of each name
    partition: tuple[list[list[bytes]], dict[bytes, int]] | None = None  # its packs, and the index of each name's
    missed_s: float = -inf  # when a pack was last missed
    weight: int = 0  # what it counts towards ENTRIES_MAX

    def entry(self, name: bytes, directory: Node) -> Entry | None:
        """Return what is known about a name, if anything."""
        if (entry := self.singles.get(name)) is not None:
            return entry
        if (record := self.records.get(name)) is not None:
            return Entry(tuple.__new__(Attributes, RECORD.unpack(record)), self.checked_s)
        return Entry(None, self.checked_s) if self.token and self.is_plain(name, directory) else None

    def is_plain(self, name: bytes, directory: Node) -> bool:
        """Return whether a name cannot be hidden, or be another spelling of one, as it may be on macOS."""
        is_special = _compiled(self.special).fullmatch(matched_form(directory.path(name)))
        return not is_special and len(name) <= NAME_BYTES_MAX and not self.is_variant(name)

    def is_variant(self, name: bytes) -> bool:
        """Return whether a name is not known itself, but in another spelling."""
        if name in self.records or name in self.singles:
            return False
        folded = _fold(name)
        return folded in self.variants or folded in self.records or folded in self.singles


class Listings:
    """The cached directories of one mount.

    Attributes:
        has_local_workers: Whether actors may change files unknown to the export. Those here then use no cache.
    """

    def __init__(self, calls: Calls) -> None:
        self.has_local_workers = True
        self._calls = calls
        self._listings: OrderedDict[int, Listing] = OrderedDict()  # by inode, the one that was used last at the end
        self._weight = 0
        self._outdated_s = -inf
        self._nearby: deque[tuple[bytes, int]] = deque(maxlen=NEARBY_MAX)  # (path, inode) of the latest subdirectories
        self._checks: deque[tuple[float, int]] = deque()  # when the latest were asked for, and the export's time
        self._next_survey_s = -inf
        self._offset_ns = 0  # of the export's clock

    # The rule.

    def horizon(self, worker: Worker) -> float:
        """Return the moment after which the export must have been asked for what a worker is shown."""
        return self._calls.moment() if self.is_exact(worker) else self.horizon_of_open_files(worker)

    def horizon_of_open_files(self, worker: Worker) -> float:
        """Like `horizon`, for what even an actor need not see at once."""
        return max(worker.outdated_s, self._outdated_s, self._calls.now - AGE_S)

    def is_exact(self, worker: Worker) -> bool:
        """Return whether a worker does without the cache."""
        return (worker.is_actor and self.has_local_workers) or self._calls.now < worker.is_exact_until_s

    def outdate(self) -> None:
        """Show no worker what is cached now."""
        self._outdated_s = self._calls.moment()

    def outdate_for(self, worker: Worker) -> None:
        """Show a worker nothing that is cached now. If it is likely to need that again, begin to check it."""
        worker.outdated_s = self._calls.moment()
        if worker.has_looked and not self.is_exact(worker) and self._calls.now >= self._next_survey_s:
            self._survey([], worker.outdated_s)
        worker.has_looked = False

    def export_ns(self) -> int:
        """Return about the time on the program's machine."""
        return int(self._calls.now * 1e9) + self._offset_ns

    def _checked(self, asked_s: float, now_ns: int, newest_ns: int) -> None:
        """Whoever sees a change should see the earlier ones, so forget what was checked before it."""
        checks, is_new = self._checks, False
        self._offset_ns = now_ns - int(self._calls.now * 1e9)
        while checks and checks[0][0] < asked_s - 2 * AGE_S:
            checks.popleft()
        while checks and checks[0][1] <= newest_ns + _TICK_NS <= now_ns + 2 * _TICK_NS:
            checks.popleft()
            is_new = True
        checks.append((asked_s, now_ns))
        if is_new:
            self._outdated_s = max(self._outdated_s, checks[0][0] - 1e-8)

    # Lookups.

    def of(self, directory: Node) -> Listing:
        """Return the listing of a directory, which may be empty or outdated."""
        key = -directory.number if directory.is_fixed else directory.attributes.inode
        listing = self._listings.get(key)
        if listing is None or listing.number != directory.number:
            place = directory.place()
            if listing is None or listing.place != place:  # what was checked under another name does not count
                self._evict(key)
                listing = self._listings[key] = Listing(place)
                self.weigh(listing)
            listing.number = directory.number
        self._listings.move_to_end(key)
        return listing

    def _evict(self, key: int) -> None:
        if (listing := self._listings.pop(key, None)) is not None:
            self._weight -= listing.weight
            listing.weight = -1

    def weigh(self, listing: Listing) -> None:
        """Limit the memory after a listing has grown."""
        if len(listing.singles) > SINGLES_MAX or len(listing.packed) > len(listing.records) + SINGLES_MAX:
            listing.singles, listing.packed = {}, {}
            listing.variants = {folded for name in listing.records if (folded := _fold(name)) != name}
            self.outdate()
        if listing.weight < 0:  # it has been evicted
            return
        weight = _DIRECTORY_ENTRIES + max(len(listing.records), len(listing.packed)) + len(listing.singles)
        self._weight += weight - listing.weight
        listing.weight = weight
        while self._weight > ENTRIES_MAX + SINGLES_MAX and len(self._listings) > 1:
            self._evict(next(iter(self._listings)))

    def _use(self, directory: Node, worker: Worker) -> Listing:
        listing = self.of(directory)
        listing.uses += 1
        listing.used_s, worker.has_looked = self._calls.now, True
        return listing

    async def find(self, directory: Node, name: bytes, worker: Worker) -> Entry | None:
        """Return what a worker may be shown of a name, or None if that needs `look`."""
        listing, horizon_s = self._use(directory, worker), self.horizon(worker)
        entry = listing.entry(name, directory)
        if (entry is None or entry.checked_s <= horizon_s) and listing.checked_s <= horizon_s:
            await self._renew(directory, listing, worker, horizon_s, self._room(listing))
            entry = listing.entry(name, directory)
        return entry if entry is not None and entry.checked_s > horizon_s else None

    async def look(self, directory: Node, name: bytes) -> Entry:
        """Ask the export for one name."""
        listing, reply = self.of(directory), self._calls.call("look", directory.place(name))
        try:
            now_ns, fields, listing.is_writable, listing.has_room, listing.special = await reply
        except ExplainedError as error:
            if error.fails_task:
                raise
            entry = Entry(None, reply.asked_s, error=error)
        else:
            entry = Entry(Attributes(*fields) if fields else None, reply.asked_s)
            listing.rules_s = reply.asked_s
            self._checked(reply.asked_s, now_ns, entry.attributes.changed_ns if entry.attributes else 0)
        if name in listing.singles and listing.singles[name].pending is not None:
            return listing.singles[name]
        self._enter(listing, name, entry)
        return entry

    async def current(self, directory: Node, worker: Worker, *, at_any_cost: bool = False) -> Listing | None:
        """Return the whole listing of a directory if a worker may be shown it, after a survey if that is worthwhile."""
        listing, horizon_s = self._use(directory, worker), self.horizon(worker)
        if listing.checked_s <= horizon_s:
            await self._renew(
                directory, listing, worker, horizon_s, ENTRIES_MAX if at_any_cost else self._room(listing)
            )
        return listing if listing.checked_s > horizon_s else None

    async def may_write(self, directory: Node, name: bytes, worker: Worker) -> bool:
        """Return whether it is known that the rules and permissions allow a name to be created or replaced."""
        listing, horizon_s = self.of(directory), self.horizon(worker)
        if listing.rules_s <= horizon_s:
            await self._renew(directory, listing, worker, horizon_s, self._room(listing))
        return listing.is_writable and listing.rules_s > horizon_s and listing.is_plain(name, directory)

    # Surveys.

    def _room(self, listing: Listing | None = None) -> int:
        """Return how many entries are worth one round trip, or as many as a directory's lookups would have needed."""
        room = max(ROOM_MIN, int(min(self._calls.round_trip_s, AGE_S) / ENTRY_S))
        return min(ENTRIES_MAX, room * (listing.uses if listing else 1))

    async def _renew(self, directory: Node, listing: Listing, worker: Worker, horizon_s: float, room: int) -> None:
        while listing.survey is None or listing.survey.asked_s <= horizon_s:
            if listing.count > room or listing.failed_s > horizon_s or self.is_exact(worker):
                return
            if self._calls.now < self._next_survey_s and listing.token:
                await self._calls.sleep(self._next_survey_s - self._calls.now)
            else:
                listing.place = directory.place()
                self._survey([listing], horizon_s, room)
        with contextlib.suppress(OSError):  # a request for a single name gets the error too
            await listing.survey

    def _survey(self, listings: list[Listing], horizon_s: float, room: int = 0) -> None:
        """Survey some directories, together with others that are in use, or near them if they are new."""
        is_new = any(listing.checked_s < self._calls.now - 2 * AGE_S for listing in listings)

        def is_due(other: Listing) -> bool:
            asked_s = -inf if other.survey is None else other.survey.asked_s
            return asked_s <= horizon_s and other.failed_s < self._calls.now - 2 * AGE_S and other not in listings

        spare = self._room()
        for _, other in zip(range(DIRECTORIES_MAX), reversed(self._listings.values()), strict=False):
            if other.token and other.used_s > self._calls.now - 2 * AGE_S and is_due(other):
                if other.count <= spare:
                    spare -= other.count
                elif other.count > self._room(other):
                    continue
                listings.append(other)
        if listings and not is_new:
            room = max(room, sum(listing.count + 1 for listing in listings)) + ROOM_MIN
        elif listings:
            room = max(room, sum(listing.count + 1 for listing in listings) + min(spare, NEARBY_ENTRIES_MAX))
        while is_new and self._nearby and len(listings) < DIRECTORIES_MAX:
            path, inode = self._nearby.pop()
            other = self._listings.setdefault(inode, Listing([path, True, inode]))
            self.weigh(other)
            if other.count <= spare and is_due(other):
                listings.append(other)
        if listings:
            self._send(listings, room)

    def _send(self, listings: list[Listing], room: int) -> None:
        bases = [listing.records for listing in listings]
        reply = self._calls.call("survey", [[listing.place, listing.token] for listing in listings], room)
        for listing in listings:
            listing.survey = reply
        cost_s = ENTRY_S * sum(len(listing.records) for listing in listings)
        self._next_survey_s = self._calls.now + min(PAUSE_SHARE * cost_s, KERNEL_S) * (cost_s > ENTRY_S * ROOM_MIN)

        def arrived() -> None:
            now_ns, results = reply.value or (0, [-1] * len(listings))
            newest_ns = 0
            for listing, base, result in zip(listings, bases, results, strict=True):
                if not isinstance(result, int):
                    newest_ns = max(newest_ns, self._adopt(listing, base, Listed(*result), reply.asked_s))
                elif result < 0:
                    listing.failed_s = reply.asked_s
                else:
                    listing.count, listing.survey = max(listing.count, result), None
            if now_ns:
                self._checked(reply.asked_s, now_ns, newest_ns)

        reply.then(arrived)

    def _adopt(self, listing: Listing, base: dict[bytes, bytes], listed: Listed, asked_s: float) -> int:
        """Apply the difference from the records whose token was sent. Return the time of the latest change."""
        if listed.token != listing.token:
            if listed.removed != [] or any(_size(base.get(name)) != _size(one) for name, one in listed.changed.items()):
                listing.partition = None  # reading the files changes only their times
            if listed.removed is None:
                listing.records, listing.variants = listed.changed, set()
            else:
                listing.records = base | listed.changed
                for name in listed.removed:
                    del listing.records[name]
            listing.token = listed.token
            listing.variants.update(folded for name in listed.changed if (folded := _fold(name)) != name)
        listing.singles = {name: entry for name, entry in listing.singles.items() if entry.checked_s > asked_s}
        names: Iterable[bytes] = listing.singles
        if len(listing.variants) > 2 * len(listing.records) + len(listing.singles):  # most are of names that have gone
            listing.variants, names = set(), [*listing.records, *listing.singles]
        listing.variants.update(folded for name in names if (folded := _fold(name)) != name)
        listing.attributes, listing.count, listing.uses = Attributes(*listed.attributes), len(listing.records), 0
        listing.is_writable, listing.has_room, listing.special = listed.is_writable, listed.has_room, listed.special
        listing.checked_s = listing.rules_s = asked_s
        if listing.attributes.links != 2:  # or it has no subdirectories, on most file systems
            self._note_nearby(listing)
        self.weigh(listing)
        return listed.newest_ns

    def _note_nearby(self, listing: Listing) -> None:
        path: Any = listing.place[0] if isinstance(listing.place, list) else listing.place
        for name, record in listing.records.items():
            inode, mode, *_ = RECORD.unpack(record)
            if stat.S_ISDIR(mode) and not name.startswith(b"."):
                self._nearby.append((path + b"/" + name, inode))

    # This host's own changes.

    def changed(self, node: Node) -> None:
        """Handle a change of a file's contents or attributes, which the node itself keeps."""
        if node.attributes.links > 1 and not node.is_directory:  # its other names have nodes of their own
            self.outdate()
        if node.parent is not None:
            listing = self.of(node.parent)
            listing.packed.pop(node.name, None)
            listing.coming.pop(node.name, None)
            if listing.token and node.name not in listing.records and _fold(node.name) in listing.records:
                self.outdate()

    def named(self, directory: Node, name: bytes, node: Node | None, reply: Future | None = None) -> None:
        """Enter the node that now has a name, if any.

        Args:
            reply: To the request for the change, unless it is the one that has just been answered.
        """
        listing = self.of(directory)
        if listing.is_variant(name):
            self.outdate()
        if node is not None:
            self.changed(node)
        entry = Entry(node.attributes if node else None, self._calls.answered_s)
        if reply is not None:
            entry.checked_s, entry.pending, entry.node = inf, reply, node
        self._enter(listing, name, entry)

        def confirmed() -> None:
            assert reply is not None
            entry.attributes, entry.checked_s = node.attributes if node else None, reply.asked_s
            entry.pending = entry.node = None
            if reply.error is not None:
                entry.is_doubtful = True
                self.outdate()

        if reply is not None:
            reply.then(confirmed)

    def forgotten(self, node: Node) -> None:
        """Handle the loss of a node, which may have been alone to know of a change."""
        if node.changed_s > self._calls.now - AGE_S:
            self.outdate()

    def touch(self, directory: Node) -> None:
        """Give a directory new times after a name was added or removed, since importers and others compare them."""
        changed_ns = max(self.export_ns(), directory.attributes.modified_ns + 1)
        directory.assume(directory.attributes._replace(modified_ns=changed_ns, changed_ns=changed_ns))
        directory.changed_s = directory.reshaped_s = self._calls.moment()

    def _enter(self, listing: Listing, name: bytes, entry: Entry) -> None:
        is_new = name not in listing.singles
        entry.is_doubtful = listing.is_variant(name) if is_new else listing.singles[name].is_doubtful
        listing.singles[name] = entry
        if is_new:
            if (folded := _fold(name)) != name and listing.token:
                listing.variants.add(folded)
            self.weigh(listing)


@functools.lru_cache(64)
def _compiled(pattern: str) -> re.Pattern[str]:
    return re.compile(pattern)


def _size(record: bytes | None) -> int | None:
    """Return the size of a regular file."""
    if record is None:
        return None
    _, mode, _, size, *_ = RECORD.unpack(record)
    return int(size) if stat.S_ISREG(mode) else None


def _fold(name: bytes) -> bytes:
    return name.lower() if name.isascii() else matched_form(b"/" + name).casefold().encode(errors="surrogateescape")
