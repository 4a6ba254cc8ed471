"""The actors in which trials run, one after the other: a trial costs a call, not a process."""

import gc
import os
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import nullcontext, suppress
from math import inf
from queue import Empty, SimpleQueue
from traceback import walk_stack
from types import FrameType
from typing import Any

from zmesh import api
from zmesh.exceptions import TuneError
from zmesh.object_ref import ObjectRef
from zmesh.runs.checkpoints import LENT
from zmesh.runs.interrupt import interrupt, is_good_exit
from zmesh.runs.settings import CheckpointConfig
from zmesh.runtime.program import generators
from zmesh.runtime.values import definitions
from zmesh.runtime_context import get_runtime_context
from zmesh.tune.execution.log_files import LogFiles
from zmesh.tune.reporting import DEAF, IDLE, PAUSED, REPORTED, SPENT, Given, Row, Running, TrialStopped, enter
from zmesh.tune.trainables import call

DELIVER_S = 0.1  # reports that need no decision wait so long for more of them
BEAT_S = 1.0  # `advance` returns at least this often, as `stop` waits for it
THREAD = "trial"  # the name of that in which trials run

# How a trial has ended.
ENDED, STOPPED, FAILED = "ended", "stopped", "failed"

Event = tuple[str, list[Row], str | None]  # (trial, its new reports, how it ended or None)


class Slot:
    """Runs trials in a thread. The driver calls `begin`, and then `advance` until the slot is idle.

    Args:
        parameters: {name: ref of a keyword argument for all trials}.
        stop: {metric: value at which a trial ends}.
        driver: (host, process ID) of the driver: in its own process a slot changes no directory.
        folder: of the search.
        log_files: see LogFiles; () if trials have none.
        keeps: which checkpoints of a trial the search keeps; None: all.
        stays: whether trials work in the directory of the program, and not in their own.
        renews: whether each trial gets a copy of the function, with the variables that it uses as they were at first.
            Then no trial begins beside a thread that an earlier one has left, nor with its seeds.
        replicas: how many hosts have a copy of each checkpoint.

    Attributes:
        function: what is tuned; a subclass has it.
    """

    function: Callable[..., Any]

    def __init__(
        self,
        parameters: dict[str, ObjectRef[Any]],
        stop: dict[str, float],
        driver: tuple[str, int],
        folder: str,
        log_files: tuple[str, ...] = (),
        keeps: CheckpointConfig | None = None,
        stays: bool = False,
        renews: bool = False,
        replicas: int = 1,
    ) -> None:
        self._parameters = parameters
        self._stop = stop
        self._host = socket.gethostname()
        self._is_alone = driver != (self._host, os.getpid())
        self._changes_directory = self._is_alone and not stays
        self._original = api.put(self.function) if renews and self._is_alone else None
        self._scratch = os.path.join(folder, f".work-{self._host}-{os.getpid()}")
        self._log_files = LogFiles(*log_files) if log_files else None
        self._keeps, self._replicas = keeps or CheckpointConfig(), replicas
        self._lends = os.path.join(folder, LENT) if replicas == 1 and driver[0] == self._host else ""
        self._mark: int | None = None  # the file that says which of several trials runs
        if self._is_alone:  # trials change the directory, and may import modules afterwards
            sys.path[:] = [os.path.abspath(path) for path in sys.path]
            with suppress(FileNotFoundError):  # the directory was deleted
                os.environ["TUNE_ORIG_WORKING_DIR"] = os.getcwd()
        self._others = set(threading.enumerate())  # threads that are not of trials
        self._signals: SimpleQueue[str] = SimpleQueue()
        self._ended: deque[tuple[Running, str]] = deque()  # trials whose end the driver does not know
        self._trial: Running | None = None  # that runs, or waits for an answer
        self._errors: dict[str, BaseException] = {}
        self._collect_at = inf  # when garbage is collected, by time.monotonic()
        self._ends_at = inf  # when the time of the search is over, by time.monotonic()
        self._deadline = 0.0  # the same by time.time(); no trial begins later

    def where(self) -> tuple[str, dict[str, Any]]:
        """Return the ID of the node, and what each result says of this process."""
        return get_runtime_context().get_node_id(), {"pid": os.getpid(), "hostname": self._host}

    def begin(self, trials: list[tuple[Any, ...]], seconds_left: float) -> tuple[list[Event], str]:
        """Run trials, one after the other, and return what `advance` does.

        Args:
            trials: the fields of a Given each, as an object of a class costs more to send; none runs now.
            seconds_left: until the time of the whole search is over.
        """
        if len(trials) > 1 and self._mark is None and self._is_alone:
            self._mark = os.open(f"{self._scratch}.mark", os.O_CREAT | os.O_WRONLY, 0o600)
        self._ends_at = time.monotonic() + seconds_left
        self._deadline = time.time() + seconds_left
        self._thread = threading.Thread(target=self._work, args=(trials,), name=THREAD, daemon=True)
        self._thread.start()
        return self.advance()

    def advance(self, answered: str = "", until: float | None = None) -> tuple[list[Event], str]:
        """Let the trials run until a decision is due, all have ended, or there is something to tell.

        Args:
            answered: the trial for which there is a decision, "" if there is none.
            until: the report until which this trial goes on, None to end it.

        Returns:
            (events, PAUSED if a trial waits for an answer, IDLE if none is left, REPORTED if one runs, SPENT if this
            process can run no more).
        """
        if answered:
            self._answer(answered, until)
        state = self._wait()
        if time.monotonic() >= self._collect_at:
            self._collect_at = inf
            gc.collect()  # handles in what ended trials have left keep actors alive, for whose CPUs others may wait
        if state == DEAF and self._trial is not None:
            self._ended.append((self._trial, ENDED if self._trial.over else STOPPED))
            self._trial, state = None, SPENT
        events: list[Event] = []
        while self._ended:
            trial, end = self._ended.popleft()
            events.append((trial.given.trial_id, trial.take_rows(), end))
        running = self._trial
        rows = [] if running is None else running.take_rows()
        if running is not None and (rows or state == PAUSED):  # its last report may have gone with an earlier answer
            events.append((running.given.trial_id, rows, None))
        return events, state

    def _answer(self, trial_id: str, until: float | None) -> None:
        trial = self._trial
        if trial is None or trial.given.trial_id != trial_id:
            return  # it has ended meanwhile
        if trial.waits:
            enter(trial)
            trial.waits = False
            trial.answers.put(until)
        elif until is None:
            trial.stopped = True

    def _wait(self) -> str:
        deliver_at = time.monotonic() + BEAT_S
        while True:
            until = min(deliver_at, self._ends_at)
            try:
                signal = self._signals.get(timeout=max(0.0, until - time.monotonic()))
            except Empty:
                if until == deliver_at:
                    return REPORTED
                self._ends_at = inf
                interrupt(self._thread, TrialStopped)  # it does not report, else it would have ended
                continue
            if signal != REPORTED:
                return signal
            if self._is_alone:  # else the driver and the trial would run at the same time
                deliver_at = min(deliver_at, time.monotonic() + DELIVER_S)

    def stop(self) -> None:
        """End the trials, and return when their `finally` blocks have run."""
        trial, self._deadline = self._trial, 0.0
        if trial is not None and trial.waits:
            trial.answers.put(None)
        else:
            interrupt(self._thread, TrialStopped)
        self._thread.join()

    def _work(self, trials: list[tuple[Any, ...]]) -> None:
        get_runtime_context().work_in_this_thread()
        state = IDLE
        with suppress(TrialStopped):  # `interrupt` may come a moment after the end of a trial
            for given in map(Given._make, trials):
                if time.time() >= self._deadline:
                    break
                if self._mark is not None:
                    os.pwrite(self._mark, f"{given.trial_id}\n".encode(), 0)  # it stays when the process is killed
                facts = self._stop, self._deadline, self._signals, self._replicas, self._lends, self._keeps
                self._trial = trial = Running(given, *facts)
                enter(trial)
                end = ENDED
                try:
                    if self._changes_directory:
                        trial.enter_directory(self._scratch)
                    with self._log_files.open(trial.own_directory()) if self._log_files else nullcontext():
                        self._call(trial)
                except BaseException as error:  # user code; `error` raises it
                    if _is_stop(error):
                        end = ENDED if trial.over else STOPPED
                    elif not is_good_exit(error):
                        self._errors[given.trial_id] = error
                        end = FAILED
                enter(None)
                trial.leave_directory()
                self._trial = None  # first: what has been told to have ended is not told to run
                self._ended.append((trial, end))
                self._collect_at = min(self._collect_at, time.monotonic() + BEAT_S)
                if self._original is None:
                    continue
                if self._has_left_thread() or _has_process_group():
                    state = SPENT
                    break
                _renew()
        self._signals.put(state)

    def _has_left_thread(self) -> bool:
        """Return whether a thread that a trial has started may still report."""
        left = [one for one in threading.enumerate() if one not in self._others and one.name != THREAD]
        frames = sys._current_frames() if left else {}
        return any(_may_report(frames[one.ident]) for one in left if one.ident in frames)

    def _call(self, trial: Running) -> None:
        """Run the function. What a trial changes of its parameters, as the weights of a model, no other one sees."""

        def read() -> tuple[Callable[..., Any], dict[str, Any]]:
            function = self.function if self._original is None else api.get(self._original)
            return function, {name: api.get(ref) for name, ref in self._parameters.items()}

        if self._original is None:
            call(trial, *read())
        else:
            given, defined = definitions.load(read, is_private=True)
            definitions.run_with(defined)
            call(trial, *given)

    def error(self, trial_id: str) -> None:
        """Raise the error of a trial, so that the driver gets it with its traceback."""
        error = self._errors.pop(trial_id)
        if isinstance(error, SystemExit):
            raise TuneError(f"the trial called sys.exit({error.code!r})") from error
        raise error


def _is_stop(error: BaseException) -> bool:
    """Return whether an error is TrialStopped, or what a library has wrapped that in."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_stop, error.exceptions))
    return isinstance(error, TrialStopped) or isinstance(error.__cause__, TrialStopped)


def _has_process_group() -> bool:
    """Return whether this process is in a group of torch, which it can enter only once."""
    distributed = sys.modules.get("torch.distributed")
    return distributed is not None and distributed.is_available() and distributed.is_initialized()


def _renew() -> None:
    """Have the next trial draw what a new process would, and choose how it starts others."""
    if "multiprocessing" in sys.modules:
        sys.modules["multiprocessing"].set_start_method(None, force=True)
    generators.reseed()


def _may_report(frame: FrameType) -> bool:
    """Return whether a thread runs code of the user, or is yet to call its function, as a timer is.

    Libraries leave threads behind that only wait, as tqdm and pools do. They are not worth a process.
    """
    places = [(str(one.f_globals.get("__name__")).partition(".")[0], one.f_code) for one, _ in walk_stack(frame)]
    return all(package == "threading" for package, _ in places) or not all(
        package == "zmesh" or package in sys.stdlib_module_names or f"-packages{os.sep}" in code.co_filename
        for package, code in places
    )


def mark_of(folder: str, where: dict[str, Any]) -> str:
    """Return the trial that a process ran last, "" if that is unknown: its host may have no folder in common with us.

    Args:
        folder: of the search.
        where: what `Slot.where` said of the process.
    """
    try:
        with open(os.path.join(folder, f".work-{where['hostname']}-{where['pid']}.mark")) as file:
            return file.readline().rstrip("\n")
    except OSError:
        return ""
