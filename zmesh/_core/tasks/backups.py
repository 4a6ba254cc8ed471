"""Copies small results that have stayed on their hosts to their owner, in the background.

Recomputing a lost result could give its later readers another value than its earlier ones, so a result that may be
read more than once needs a second copy. The copies are made oldest first, at a limited rate. A program with few such
results thus has them at once, whereas most pieces of a shuffle are freed before their turn.
"""

from collections import OrderedDict

from zmesh._core.objects.locations import Locations
from zmesh._core.objects.references import References
from zmesh._core.records import Entry
from zmesh._core.timers import Timers

BYTES_PER_S = 250_000  # a small share even of a slow link; on fast ones, small results travel in messages
BURST_S = 1.0  # the allowance of this much time may be used at once


class Backups:
    """The queue of one client's small results that have only one copy."""

    def __init__(self, timers: Timers, references: References, locations: Locations) -> None:
        self._timers = timers
        self._references = references
        self._locations = locations
        self._queue: OrderedDict[Entry, None] = OrderedDict()
        self._next_s = -BURST_S  # when the next copy may start
        self._timer = 0

    def add(self, entry: Entry) -> None:
        """Queue a result. This does not keep it alive."""
        self._queue[entry] = None
        if not self._timer:
            self._timer = self._timers.set(0.0, self._copy)

    def freed(self, entry: Entry) -> None:
        """Forget a result that has been freed."""
        self._queue.pop(entry, None)

    def _copy(self, now: float) -> None:
        self._next_s = max(self._next_s, now - BURST_S)
        while self._queue and self._next_s <= now:
            entry, _ = self._queue.popitem(last=False)
            if entry.refs and self._locations.needs_transfer(entry):
                self._references.copy_of(entry)  # if this fails, the next reader tries again
                self._next_s += entry.value[1] / BYTES_PER_S
        self._timer = self._timers.set(self._next_s, self._copy) if self._queue else 0
