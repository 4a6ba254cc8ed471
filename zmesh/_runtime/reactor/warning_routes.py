"""Where `warn` sends the warnings of drivers and workers.

A worker sends a warning both through its node and ahead of its results, and the driver logs the first copy.
"""

import contextlib
import os
import threading
from collections import deque
from collections.abc import Callable
from typing import Any

from zmesh._base import log
from zmesh._runtime.host import interrupts
from zmesh._runtime.reactor.reactor import Reactor
from zmesh._wire.ids import PeerID
from zmesh._wire.messages import Warned
from zmesh.exceptions import MeshError

_deferred: deque[tuple[str, str, str]] = deque(maxlen=log.KEYS_MAX)
_drawn: deque[str] = deque(maxlen=log.KEYS_MAX)  # the states of generators from which one copy has advanced
os.register_at_fork(after_in_child=_deferred.clear)


def log_here(name: str, text: str, key: str) -> None:
    """Log a warning once this thread holds none of zmesh's locks, because a logging handler may call zmesh."""
    if name == "program.random_generator" and key != text:  # a report about one copy; see program/surprises.py
        if (state := key.partition(" ")[0]) in _drawn:
            log.warn("program.random_generator", text)
        _drawn.append(state)
    elif interrupts.is_guarded():
        _deferred.append((name, text, key))
        interrupts.defer(-threading.get_ident(), _log_deferred)
    else:
        log.write_warning(name, text, key)


def _log_deferred() -> None:
    with contextlib.suppress(IndexError):
        while True:
            log.write_warning(*_deferred.popleft())


class WorkerRoute:
    """Sends the warnings of this worker to its driver, and logs those that no driver is certain to get.

    Args:
        send: Passes a message to the state machine. Called under the reactor's lock.
        job: Returns the worker's job. That of a detached actor is not the driver's.
        config: The job's configuration.
    """

    def __init__(
        self, reactor: Reactor, send: Callable[[Warned], None], job: Callable[[], PeerID], config: dict[str, Any]
    ) -> None:
        self._reactor = reactor
        self._send = send
        self._job = job
        self._pid = os.getpid()
        self._driver: PeerID = config.get("driver", b"")

    def __call__(self, name: str, text: str, key: str) -> None:
        """Route one warning. Thread-safe."""
        is_sent = False
        if self._driver and os.getpid() == self._pid:
            with contextlib.suppress(MeshError):  # the worker has disconnected
                self._send_soon(Warned(self._driver, name, text, key))
                is_sent = True
        is_detached = bool(self._driver) and self._job() != self._driver
        if is_detached:
            log.repeat_warnings()
        if is_detached or not is_sent:
            log_here(name, text, key)

    def _send_soon(self, message: Warned) -> None:
        if interrupts.is_guarded():
            self._reactor.unpinned.append(lambda: self._send(message))
            self._reactor.nudge()
        else:
            with self._reactor.turn(poll=False):
                self._send(message)
