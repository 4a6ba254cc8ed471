"""Keeps an object pinned in shared memory for as long as a view of its data exists."""

from collections.abc import Callable

from zmesh._runtime.reactor.reactor import Reactor


class ViewPin:
    """Unpins the object behind one array view, at most once.

    If a signal handler raises during `Store.view`, the view's finalizer may or may not be registered. The caller must
    then release the pin, and the finalizer may release it again. Only the first release has an effect.

    Attributes:
        unpin: Undoes the pin. Set it under the reactor's lock, immediately after pinning.
    """

    __slots__ = ("_reactor", "unpin")

    def __init__(self, reactor: Reactor) -> None:
        self._reactor = reactor
        self.unpin: Callable[[], None] | None = None

    def release(self) -> None:
        """Release the pin if it is held. Requires the reactor's lock."""
        unpin, self.unpin = self.unpin, None
        if unpin is not None:
            unpin()

    def release_later(self) -> None:
        """Make the reactor release the pin. This takes no lock, so a finalizer can call it in any thread."""
        self._reactor.unpinned.append(self.release)
        self._reactor.nudge_for_drop()
