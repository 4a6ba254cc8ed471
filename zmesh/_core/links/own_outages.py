"""Tells a remote client's program when its machine is offline, so that no host is blamed for the silence."""

from collections.abc import Callable
from math import inf
from typing import Any

from zmesh._wire.messages.waiting import Notice, Offline

NOTICE_AFTER_S = 30.0
RECOVERY_S = 10.0  # after an outage that was at least this long, traffic gets this long to resume
NOTICE = (
    "this machine is offline, or cannot reach any host of the mesh. Running tasks continue, and the program resumes "
    "when the connection is back"
)


class OwnOutages:
    """Whether a guest node has contact with the mesh.

    Args:
        tell: Sends a message to the local drivers.
    """

    def __init__(self, tell: Callable[[Any], None]) -> None:
        self._tell = tell
        self._since_s: float | None = None
        self._notice_s = inf
        self._recovered_s = -inf

    @property
    def is_offline(self) -> bool:
        """Whether no member is heard."""
        return self._since_s is not None

    def update(self, since_s: float | None, now: float) -> None:
        """Record since when no member has been heard, or None if one is."""
        if since_s is not None and self._since_s is None:
            self._since_s, self._notice_s = since_s, now + NOTICE_AFTER_S  # time asleep does not count for the notice
            self._tell(Offline(True))
        elif since_s is None and self._since_s is not None:
            if now - self._since_s >= RECOVERY_S:
                self._recovered_s = now + RECOVERY_S
            self._since_s, self._notice_s = None, inf
            self._tell(Offline(False))
        elif now >= self._notice_s:
            self._notice_s = inf
            self._tell(Notice(NOTICE))

    def explains_stalls(self, now: float) -> bool:
        """Return whether an outage accounts for traffic that makes no progress."""
        return self.is_offline or now < self._recovered_s
