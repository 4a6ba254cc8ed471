"""Makes `breakpoint()` or an exception in a task wait for `zmesh debug`, which controls its pdb from any host.

Input and output are carried by monitoring queries, so no port is opened. Only the task's thread is paused, and its
process keeps handling messages.
"""

import contextlib
import os
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable
from time import monotonic
from typing import Any

from zmesh._base.user_modules import is_zmesh_module
from zmesh._core.tasks.execution import Running
from zmesh._options.variables import POST_MORTEM
from zmesh._wire.ids import NODE_ID_BYTES, PeerID
from zmesh._wire.rows import DebugSession, DebugState, ProcessIdentity, Row, TaskKey

OUTPUT_MAX = 256 * 1024  # characters of pdb output kept per debugging session
SESSIONS_MAX = 64


class _Session:
    """The debugging session of one task. It serves as pdb's stdin and stdout."""

    def __init__(self, running: Running | None, location: str) -> None:
        self.function = "a thread" if running is None else running.spec.name
        self.task: TaskKey | tuple[()] = () if running is None else (running.victim, running.seq)
        self.location = location
        self.since = monotonic()
        self.awaits_input = False
        self.has_ended = False
        self.output = ""
        self.dropped = 0  # characters discarded from the start of the output
        self._input: deque[str] = deque()
        self._changed = threading.Condition()

    def send_input(self, text: str) -> None:
        """Queue a line of input for pdb."""
        with self._changed:
            self._input.append(text)
            self.awaits_input = False
            self._changed.notify()

    def readline(self) -> str:
        """Wait for a line. Called by pdb."""
        with self._changed:
            while not self._input:
                self.awaits_input = True
                self._changed.wait()
            return self._input.popleft()

    def write(self, text: str) -> int:
        """Buffer pdb's output."""
        self.output += text
        if len(self.output) > OUTPUT_MAX:
            half = len(self.output) // 2
            self.output, self.dropped = self.output[half:], self.dropped + half
        return len(text)

    def flush(self) -> None:
        """Do nothing, because `write` has already stored the output."""

    def resume(self, *, stops_again: bool) -> None:
        """Note that the task resumes. The session ends unless the task may stop at another breakpoint."""
        self.has_ended = not stops_again


def as_bdb_quit(error: BaseException) -> BaseException:
    """Convert a SystemExit raised by pdb to BdbQuit, and return any other error unchanged.

    pdb raises SystemExit when the user quits.
    """
    entry = error.__traceback__ if isinstance(error, SystemExit) else None
    while entry is not None and entry.tb_next is not None:
        entry = entry.tb_next
    if entry is None or entry.tb_frame.f_globals.get("__name__") != "pdb":
        return error
    import bdb

    return bdb.BdbQuit().with_traceback(error.__traceback__)


def trim_bdb_frames(error: BaseException) -> None:
    """Truncate the traceback of a BdbQuit, so that it ends in user code instead of inside bdb."""
    entry = error.__traceback__
    while entry is not None:
        if entry.tb_next is not None and entry.tb_next.tb_frame.f_globals.get("__name__") == "bdb":
            entry.tb_next = None
        entry = entry.tb_next


class Debugger:
    """The debugging sessions of one worker."""

    def __init__(self) -> None:
        self._sessions: dict[int, _Session] = {}
        self._last_number = 0
        self.peer: PeerID = b""
        self.job: PeerID = bytes(16)
        self._running: Callable[[], Running | None] = lambda: None

    def install(self, peer: PeerID, running: Callable[[], Running | None]) -> None:
        """Install this debugger as the process's `breakpoint()` hook.

        Args:
            running: Returns the task that the calling thread is running.
        """
        self.peer, self._running = peer, running
        sys.breakpointhook = self.open

    def set_job(self, job: PeerID) -> None:
        """Set the job that this worker belongs to."""
        self.job = job

    def open(self, *args: Any, **kwargs: Any) -> Any:
        """Pause the caller of `breakpoint()` at its next line, and wait for input. May be called from any thread."""
        if os.environ.get("PYTHONBREAKPOINT"):  # the user has chosen another debugger, or none
            return sys.__breakpointhook__(*args, **kwargs)
        frame = sys._getframe(1)
        debugger, _ = self._begin(f"{frame.f_code.co_filename}:{frame.f_lineno}", "waits")
        debugger.set_trace(frame)
        return None

    def after_failure(self, error: BaseException) -> None:
        """If the program has asked for it, wait for input at the place of a task's exception."""
        entry = error.__traceback__
        if entry is None or not any(os.environ.get(name) == "1" for name in POST_MORTEM):
            return
        while entry.tb_next is not None and is_zmesh_module(entry.tb_frame.f_globals.get("__name__", "")):
            entry = entry.tb_next
        *_, (frame, line) = traceback.walk_tb(entry)
        debugger, session = self._begin(f"{frame.f_code.co_filename}:{line}", f"has raised {type(error).__name__}")
        session.write("".join(traceback.format_exception(type(error), error, entry)))
        debugger.reset()
        try:
            with contextlib.suppress(SystemExit):  # `q` raises that
                debugger.interaction(None, entry)
        finally:
            sys.settrace(None)
            session.resume(stops_again=False)

    def _begin(self, location: str, event: str) -> tuple[Any, _Session]:
        """Announce a new session, and return it with its pdb."""
        import pdb

        session = _Session(self._running(), location)
        self._last_number += 1
        self._sessions[self._last_number] = session
        ended = [number for number, other in self._sessions.items() if other.has_ended]
        for number in ended[: max(0, len(self._sessions) - SESSIONS_MAX)]:
            del self._sessions[number]

        class Debug(pdb.Pdb):
            """A pdb that notifies the session when the task resumes."""

            def set_continue(self) -> None:
                super().set_continue()
                session.resume(stops_again=bool(self.breaks))

            def set_quit(self) -> None:
                super().set_quit()
                session.resume(stops_again=False)

        notice = f"{session.function} {event} at {location}: `zmesh debug` opens its debugger"
        print(notice, file=sys.stderr, flush=True)
        stream: Any = session
        return Debug(stdin=stream, stdout=stream, nosigint=True, readrc=False), session

    def handle_query(self, filters: dict[str, Any]) -> list[Row]:
        """Pass a query's input to pdb, and return a row for each open debugging session.

        The session that the query selects is included even if it has ended.

        Args:
            filters: "worker" and "number" select a session, and only that session's row contains output. "seen" is the
                number of characters that the requester already has. "input" is a line for pdb.
        """
        selected = int(filters.get("number", 0)) if filters.get("worker") == self.peer else 0
        if selected in self._sessions and "input" in filters:
            self._sessions[selected].send_input(str(filters["input"]))
        identity = ProcessIdentity(self.peer[:NODE_ID_BYTES], os.getpid(), self.peer, self.job)
        rows: list[Row] = []
        for number, session in self._sessions.items():
            if session.has_ended and number != selected:
                continue
            start = max(0, int(filters.get("seen", 0)) - session.dropped) if number == selected else len(session.output)
            text, end = session.output[start:], session.dropped + len(session.output)
            state: DebugState = "over" if session.has_ended else "asks" if session.awaits_input else "runs"
            rows.append(
                DebugSession(
                    identity, number, session.function, session.location, session.since, state, text, end, session.task
                )
            )
        return rows
