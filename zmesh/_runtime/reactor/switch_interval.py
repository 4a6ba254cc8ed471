"""Shortens Python's thread switch interval while a busy thread keeps the reactor from dispatching tasks.

Every socket operation releases the GIL. If another thread runs Python code, getting the GIL back takes a whole switch
interval, 5 ms by default, and dispatching one task takes several operations.

Source: the "convoy effect", https://bugs.python.org/issue7946
"""

import sys
from math import inf

SLOW_POLL_S = 0.005  # a poll that takes this long has probably waited for the GIL
SHORT_INTERVAL_S = 0.0001
DURATION_S = 1.0  # the program's interval is restored this long after the last slow poll


class SwitchInterval:
    """Shortens the switch interval, and restores it later. Requires the reactor's lock.

    Attributes:
        restore_at: The monotonic time at which `restore` is due, or infinity.
    """

    def __init__(self) -> None:
        self.restore_at = inf
        self._original_s = self._short_s = 0.0

    def shorten(self, now: float) -> None:
        """Shorten the interval, unless it is short already."""
        current_s = sys.getswitchinterval()
        if current_s > SHORT_INTERVAL_S:
            sys.setswitchinterval(SHORT_INTERVAL_S)
            self._original_s, self._short_s = current_s, sys.getswitchinterval()
        self.restore_at = now + DURATION_S

    def restore(self) -> None:
        """Restore the interval, unless the program has set another one in the meantime."""
        if sys.getswitchinterval() == self._short_s:
            sys.setswitchinterval(self._original_s + 5e-7)  # Python truncates it to microseconds
        self.restore_at, self._short_s = inf, 0.0
