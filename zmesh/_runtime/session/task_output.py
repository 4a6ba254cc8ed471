"""Prints task output in the driver, before `get` returns the tasks' results and before the driver exits."""

import contextlib
from math import inf
from time import monotonic
from typing import TYPE_CHECKING

from zmesh._core import effects as fx
from zmesh._core.output.lines import RECORD
from zmesh._core.records import Entry
from zmesh._runtime.program.state import expects_log_records
from zmesh._runtime.values.main_module import is_worker
from zmesh._wire.messages import INLINE, PENDING
from zmesh.exceptions import MeshError

if TYPE_CHECKING:
    from zmesh._runtime.output.printer import Printer
    from zmesh._runtime.session.interface import SessionInterface

FLUSH_TIMEOUT_S = 1.0  # the longest that `get` waits for task output to be printed, since stdout may block
QUIET_S = 5.0  # at exit, stop waiting for a node that has been silent for this long


class TaskOutput:
    """The output of the tasks of one session. Thread-safe.

    Args:
        wanted: whether to print the output. If False, it is dropped, except for log records.
    """

    def __init__(self, session: "SessionInterface", *, wanted: bool) -> None:
        self._session = session
        self._core, self._reactor = session.core, session.reactor
        self._prints = wanted
        self._lazy_printer: Printer | None = None

    @property
    def _enabled(self) -> bool:
        return self._prints or self._lazy_printer is not None or (not is_worker() and expects_log_records())

    @property
    def _printer(self) -> "Printer":
        """The printer. It is created on first use, because importing it would slow down every program's start."""
        if self._lazy_printer is None:
            from zmesh._runtime.output.printer import Printer

            self._lazy_printer = Printer(self._shown)
        return self._lazy_printer

    def show(self, effect: fx.Show) -> None:
        """Queue a chunk of task output for printing. The caller must hold the reactor's lock."""
        if not self._prints:
            effect = fx.Show(
                effect.stream, [text for text in effect.texts if text[0] == RECORD], effect.node, effect.worker
            )
        if self._prints or effect.texts:
            self._printer.put(effect)
        else:
            self._core.output.shown(effect)

    def _shown(self, effect: fx.Show) -> None:
        with contextlib.suppress(MeshError), self._reactor.turn():  # this session may have ended
            self._core.output.shown(effect)

    def flush_finished(self, deadline: float | None) -> None:
        """Wait up to FLUSH_TIMEOUT_S for the output of finished tasks to be printed."""
        if not self._enabled:
            self._core.writers.take()
            return
        until = min(monotonic() + FLUSH_TIMEOUT_S, inf if deadline is None else deadline)
        with self._reactor.turn():
            tickets = self._core.output.flush_written()
        self._session.wait(tickets, len(tickets), until - monotonic())
        self._printer.wait(until)
        self._printer.end_line(until)

    def end_line(self) -> None:
        """Print a newline if task output ended mid-line, so that the driver's next output starts on its own line."""
        if self._lazy_printer is not None and self._lazy_printer.begun:
            self._lazy_printer.end_line(monotonic() + FLUSH_TIMEOUT_S)

    def flush_at_exit(self) -> None:
        """Print the output that remains in the workers' pipes.

        This blocks if the driver's own output goes to a pipe that is not being read.
        """
        if not self._enabled:
            return
        try:
            if self._core.welcome is not None:
                with contextlib.suppress(MeshError):  # the node has died
                    self._flush_all_nodes(self._printer)
        finally:
            self._printer.close()

    def _flush_all_nodes(self, printer: "Printer") -> None:
        requested = {self._core.node: True}
        tickets = self._request_flush([self._core.node])
        while tickets and self._core.lost is None:
            before = printer.printed
            self._session.wait(tickets, 1, QUIET_S)
            replied = [ticket for ticket in tickets if ticket.status == INLINE]
            if not replied and not printer.busy and printer.printed == before:
                break
            more = [node for ticket in replied for node in ticket.value if node not in requested]
            requested |= dict.fromkeys(more, True)
            tickets = [ticket for ticket in tickets if ticket.status == PENDING] + self._request_flush(more)
        printer.wait()
        printer.end_line()

    def _request_flush(self, nodes: list[bytes]) -> list[Entry]:
        if not nodes:
            return []
        with self._reactor.turn():
            return [self._core.output.flush(node, []) for node in nodes]
