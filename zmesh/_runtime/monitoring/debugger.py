"""`breakpoint()` in a task: the task waits, and `zmesh debug` types into its pdb from any host.

What is typed and printed travels with the looks of the one that debugs: there is no port for it. Only the thread of the
task waits; its process goes on answering.
"""

import os
import sys
import threading
from collections import deque
from collections.abc import Callable
from time import monotonic
from typing import Any

from zmesh._core.tasks.execution import Running
from zmesh._wire.ids import PeerID

OUTPUT_MAX = 256 * 1024  # characters that are kept of one session
SESSIONS_MAX = 64


class _Session:
    """One task in its debugger: the streams of its pdb."""

    def __init__(self, function: str, where: str) -> None:
        self.function = function
        self.where = where
        self.since = monotonic()
        self.asks = False  # it waits for a line
        self.over = False
        self.output = ""
        self.cut = 0  # characters that are not kept any longer
        self._typed: deque[str] = deque()
        self._changed = threading.Condition()

    def type(self, text: str) -> None:
        """Hand a line to pdb."""
        with self._changed:
            self._typed.append(text)
            self.asks = False
            self._changed.notify()

    def readline(self) -> str:
        """Wait for a line. Called by pdb."""
        with self._changed:
            while not self._typed:
                self.asks = True
                self._changed.wait()
            return self._typed.popleft()

    def write(self, text: str) -> int:
        """Keep what pdb prints."""
        self.output += text
        if len(self.output) > OUTPUT_MAX:
            half = len(self.output) // 2
            self.output, self.cut = self.output[half:], self.cut + half
        return len(text)

    def flush(self) -> None:
        """Do nothing: all was kept."""

    def go_on(self, *, stops_again: bool) -> None:
        """The task runs on, to a breakpoint if it `stops_again`."""
        self.over = not stops_again


def as_bdb_quit(error: BaseException) -> BaseException:
    """Return a BdbQuit for the SystemExit by which pdb quits since Python 3.14; any other error as it is."""
    place = error.__traceback__ if isinstance(error, SystemExit) else None
    while place is not None and place.tb_next is not None:
        place = place.tb_next
    if place is None or place.tb_frame.f_globals.get("__name__") != "pdb":
        return error
    import bdb

    return bdb.BdbQuit().with_traceback(error.__traceback__)


def end_at_user(error: BaseException) -> None:
    """Have the traceback of a BdbQuit end at the line where the debugger was quit, not within bdb."""
    place = error.__traceback__
    while place is not None:
        if place.tb_next is not None and place.tb_next.tb_frame.f_globals.get("__name__") == "bdb":
            place.tb_next = None
        place = place.tb_next


class Debugger:
    """The debuggers of one worker."""

    def __init__(self) -> None:
        self._sessions: dict[int, _Session] = {}
        self._numbers = 0
        self.peer: PeerID = b""
        self.job: PeerID = bytes(16)
        self._running: Callable[[], Running | None] = lambda: None

    def begin(self, peer: PeerID, running: Callable[[], Running | None]) -> None:
        """Have `breakpoint()` open a debugger of this process.

        Args:
            running: returns what the calling thread runs.
        """
        self.peer, self._running = peer, running
        sys.breakpointhook = self.open

    def join(self, job: PeerID) -> None:
        """Work for another program from now on."""
        self.job = job

    def open(self, *args: Any, **kwargs: Any) -> Any:
        """Stop the caller of `breakpoint()` at its next line, until something is typed. Any thread."""
        if os.environ.get("PYTHONBREAKPOINT"):  # the user has chosen another debugger, or none
            return sys.__breakpointhook__(*args, **kwargs)
        import pdb

        frame = sys._getframe(1)
        where = f"{frame.f_code.co_filename}:{frame.f_lineno}"
        running = self._running()
        session = _Session("a thread" if running is None else running.spec.name, where)
        self._numbers += 1
        self._sessions[self._numbers] = session
        for number in [number for number, one in self._sessions.items() if one.over][
            : len(self._sessions) - SESSIONS_MAX
        ]:
            del self._sessions[number]

        class Debug(pdb.Pdb):
            """Says when it is over."""

            def set_continue(self) -> None:
                super().set_continue()
                session.go_on(stops_again=bool(self.breaks))

            def set_quit(self) -> None:
                super().set_quit()
                session.go_on(stops_again=False)

        print(f"{session.function} waits at {where}: `zmesh debug` opens its debugger", file=sys.stderr, flush=True)
        stream: Any = session
        Debug(stdin=stream, stdout=stream, nosigint=True, readrc=False).set_trace(frame)
        return None

    def answer(self, filters: dict[str, Any]) -> list[list[Any]]:
        """Type what was sent, and return a row for each task in a debugger; see _core/monitoring/rows.py.

        Args:
            filters: "worker", "number" and "seen" name a session and what is known of its output; "input" is a line.
        """
        chosen = int(filters.get("number", 0)) if filters.get("worker") == self.peer else 0
        if chosen in self._sessions and "input" in filters:
            self._sessions[chosen].type(str(filters["input"]))
        identity = self.peer[:8], os.getpid(), self.peer, self.job
        rows = []
        for number, one in self._sessions.items():
            if one.over and number != chosen:
                continue
            seen = max(0, int(filters.get("seen", 0)) - one.cut) if number == chosen else len(one.output)
            text, end = one.output[seen:], one.cut + len(one.output)
            state = "over" if one.over else "asks" if one.asks else "runs"
            rows.append(["debug", identity, number, one.function, one.where, one.since, state, text, end])
        return rows
