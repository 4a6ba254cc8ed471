"""Slots: the actors that run trials. Each runs one, or with `reuse_actors=True` several in turn."""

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
from typing import Any

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh._base.own_work import own_work
from zmesh._base.stamps import Stamp
from zmesh._runs.checkpoints import LENT_DIR
from zmesh._runs.interrupt import has_deferred_interrupt, interrupt, is_clean_exit
from zmesh._runs.settings import CheckpointConfig
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.exceptions import MeshError, TuneError
from zmesh.runtime_context import get_runtime_context
from zmesh.tune._execution import host_folder
from zmesh.tune._execution.host_folder import Changes, explain_missing_input
from zmesh.tune._execution.invocation import run_function
from zmesh.tune._execution.log_files import LogFiles
from zmesh.tune._execution.session import (
    IDLE,
    PAUSED,
    REPORTED,
    RETIRED,
    UNSTOPPABLE,
    Row,
    TrialRequest,
    TrialSession,
    checkpoint_of,
)
from zmesh.tune.reporting import TrialStopped, set_session

DELIVER_S = 0.1  # reports that need no decision are buffered for this long
HEARTBEAT_S = 1.0  # `advance` returns at least this often, because a call to `stop` queues behind it
TRIAL_THREAD_NAME = "trial"  # the name of the thread that runs trials

# The outcomes of a trial.
ENDED, STOPPED, FAILED = "ended", "stopped", "failed"

Event = tuple[str, list[Row], str | None]  # (trial ID, its new reports, its outcome or None if it is still running)
Reply = tuple[list[Event], str, dict[str, Changes]]  # see `Slot.advance`


class Slot:
    """An actor that runs trials in a thread. The controller calls `run_trials`, then `advance` until the slot is idle.

    Args:
        parameters: {name: ref} for the keyword arguments that every trial receives.
        stop: {metric: value at which a trial stops}.
        driver: The controller's hostname and pid. A slot in the controller's own process never changes directory.
        folder: The experiment directory.
        log_files: The file names for `LogFiles`, or ().
        checkpoint_config: Which checkpoints the experiment retains. None retains all.
        keep_cwd: Run trials in the driver's working directory instead of their own directories.
        marker: See `host_folder.host_path`.
        replicas: The number of hosts that hold a copy of each checkpoint.

    Attributes:
        function: The function to tune. Set by a subclass.
        sends_files: Whether the files of trials go to the driver. Set by a subclass.
    """

    function: Callable[..., Any]
    sends_files = True

    @own_work
    def __init__(
        self,
        parameters: dict[str, ObjectRef[Any]],
        stop: dict[str, float],
        driver: tuple[str, int],
        folder: str,
        log_files: tuple[str, ...] = (),
        checkpoint_config: CheckpointConfig | None = None,
        keep_cwd: bool = False,
        marker: Stamp | None = None,
        replicas: int = 1,
    ) -> None:
        self._parameters = parameters
        self._stop = stop
        self._host = socket.gethostname()
        self._has_own_process = driver != (self._host, os.getpid())
        self._changes_directory = self._has_own_process and not keep_cwd
        self._folder, self._is_shared = host_folder.host_path(folder, marker)
        self._driver_folder = folder
        self._scratch = os.path.join(self._folder, f".work-{self._host}-{os.getpid()}")
        self._log_files = LogFiles(*log_files) if log_files else None
        self._checkpoint_config, self._replicas = checkpoint_config or CheckpointConfig(), replicas
        may_lend = replicas == 1 and driver[0] == self._host and self._is_shared
        self._lend_dir = os.path.join(self._folder, LENT_DIR) if may_lend else ""
        self._marker_fd: int | None = None  # descriptor of the file that names the running trial of a batch
        if self._has_own_process:  # imports must still work after a trial changes the working directory
            sys.path[:] = [os.path.abspath(path) for path in sys.path]
            with suppress(FileNotFoundError):  # the directory was deleted
                os.environ["TUNE_ORIG_WORKING_DIR"] = os.getcwd()
        self._signals: SimpleQueue[str] = SimpleQueue()
        self._interrupting = threading.Lock()
        self._finished: threading.Thread | None = None  # the last one that has run all its trials
        self._ended: deque[tuple[TrialSession, str]] = deque()  # finished trials not yet sent to the controller
        self._trial: TrialSession | None = None  # the trial that is running or waiting for a decision
        self._errors: dict[str, BaseException] = {}
        self._collect_at = inf  # when garbage is collected, by time.monotonic()
        self._interrupt_at = inf  # the end of the time budget, by time.monotonic()
        self._deadline = 0.0  # the end of the time budget, by time.time(); no trial starts after it

    @own_work
    def process_info(self) -> tuple[str, dict[str, Any], str, bool]:
        """Return the node ID, the process details that are added to each result, and the result of `host_path`."""
        process = {"pid": os.getpid(), "hostname": self._host}
        return get_runtime_context().get_node_id(), process, self._folder, self._is_shared

    @own_work
    def discard(self, directories: list[str]) -> None:
        """See `host_folder.discard`."""
        host_folder.discard(directories)

    @own_work
    def run_trials(self, trials: list[tuple[Any, ...]], seconds_left: float) -> Reply:
        """Start running trials in sequence, and return as `advance` does. The slot must be idle.

        Args:
            trials: The fields of one `TrialRequest` per trial. Plain tuples are cheaper to serialize.
            seconds_left: The remaining time budget of the experiment.
        """
        if len(trials) > 1 and self._marker_fd is None and self._has_own_process:
            self._marker_fd = os.open(f"{self._scratch}.mark", os.O_CREAT | os.O_WRONLY, 0o600)
        self._interrupt_at = time.monotonic() + seconds_left
        self._deadline = time.time() + seconds_left
        self._thread = threading.Thread(target=self._run_batch, args=(trials,), name=TRIAL_THREAD_NAME, daemon=True)
        self._thread.start()
        return self.advance()

    @own_work
    def advance(self, decided: str = "", until: float | None = None) -> Reply:
        """Wait until a trial needs a decision, all trials have finished, or there are reports to deliver.

        Args:
            decided: The ID of the trial that this call carries a decision for, or "".
            until: The iteration up to which that trial may continue, or None to stop it.

        Returns:
            (events, state, files). The state is PAUSED if a trial is waiting for a decision, IDLE if no trials remain,
            REPORTED if a trial is running, and RETIRED if this process must not run further trials. `files` has
            the changes of the trials that have ended or saved a checkpoint, by their IDs.
        """
        if decided:
            self._apply_decision(decided, until)
        state = self._wait()
        if time.monotonic() >= self._collect_at:
            self._collect_at = inf
            gc.collect()  # actor handles in reference cycles would keep the actors of finished trials alive
        if state == UNSTOPPABLE and self._trial is not None:
            self._ended.append((self._trial, ENDED if self._trial.is_done else STOPPED))
            self._trial, state = None, RETIRED
        return self._reply(state)

    def _reply(self, state: str) -> Reply:
        """Take the events and files that the driver does not have yet."""
        events: list[Event] = []
        files: dict[str, Changes] = {}
        while self._ended:
            trial, outcome = self._ended.popleft()
            try:
                files |= self._changed_files(trial)
            except (OSError, MeshError) as error:
                self._errors.setdefault(trial.request.trial_id, error)
                outcome = FAILED
            events.append((trial.request.trial_id, trial.take_rows(), outcome))
        running = self._trial
        rows = [] if running is None else running.take_rows()
        if running is not None and (rows or state == PAUSED):  # an earlier reply may have carried its last report
            events.append((running.request.trial_id, rows, None))
        if running is not None and any(checkpoint_of(row) is not None for row in rows):
            files |= self._changed_files(running)  # an error fails the trial, which must not resume without them
        return events, state, files

    def _changed_files(self, trial: TrialSession) -> dict[str, Changes]:
        """Return {the trial's ID: the changes in its directory}, or {} if the driver needs nothing from there."""
        if self._is_shared or not self.sends_files:
            return {}
        request = trial.request
        try:
            changes = host_folder.changes_since(request.directory, trial.sent_files)
        except (OSError, MeshError) as error:
            error.add_note(f"zmesh.tune: the trial's files are in {request.directory} on the host {self._host}")
            raise
        return {} if changes is None else {request.trial_id: changes}

    def _apply_decision(self, trial_id: str, until: float | None) -> None:
        trial = self._trial
        if trial is None or trial.request.trial_id != trial_id:
            return  # the trial finished before the decision arrived
        if trial.is_waiting:
            set_session(trial)
            trial.is_waiting = False
            trial.decisions.put(until)
        elif until is None:
            trial.stopped = True

    def _wait(self) -> str:
        """Block until `advance` should return, and return the slot's state. Enforces the time budget meanwhile."""
        deliver_at = time.monotonic() + HEARTBEAT_S
        while True:
            wake_at = min(deliver_at, self._interrupt_at)
            try:
                signal = self._signals.get(timeout=max(0.0, wake_at - time.monotonic()))
            except Empty:
                if wake_at == deliver_at:
                    if self._has_own_process or has_deferred_interrupt() or time.time() >= self._deadline:
                        return REPORTED
                    deliver_at += HEARTBEAT_S  # trials in the driver's process share one session, so none may overlap
                    continue
                self._interrupt_at = inf
                self._interrupt()  # a trial that reports would have stopped itself
                continue
            if signal != REPORTED:
                return signal
            if self._has_own_process:  # otherwise, returning would let the driver and the trial run concurrently
                deliver_at = min(deliver_at, time.monotonic() + DELIVER_S)

    @own_work
    def stop(self) -> None:
        """Interrupt the trials, and return once their `finally` blocks have run."""
        trial, self._deadline = self._trial, 0.0
        if trial is not None and trial.is_waiting:
            trial.decisions.put(None)
        else:
            self._interrupt()
        self._thread.join()

    def _interrupt(self) -> None:
        with self._interrupting:
            if self._finished is not self._thread:  # else the error would be raised in the code of `threading`
                interrupt(self._thread, TrialStopped)

    def _run_batch(self, trials: list[tuple[Any, ...]]) -> None:
        get_runtime_context().work_in_this_thread()
        with suppress(TrialStopped):  # `interrupt` may take effect just after a trial has finished
            for request in map(TrialRequest._make, trials):
                if time.time() >= self._deadline:
                    break
                if self._folder != self._driver_folder:
                    directory = self._folder + request.directory.removeprefix(self._driver_folder)
                    request = request._replace(directory=directory)
                if self._marker_fd is not None:
                    os.pwrite(self._marker_fd, f"{request.trial_id}\n".encode(), 0)  # survives a crash of this process
                self._trial = trial = TrialSession(
                    request,
                    self._stop,
                    self._deadline,
                    self._signals,
                    self._replicas,
                    self._lend_dir,
                    self._checkpoint_config,
                    self._changes_directory,
                    self.sends_files,
                )
                set_session(trial)
                outcome = ENDED
                try:
                    with internal.shown_as_task(_ends_normally):
                        trial.sent_files = host_folder.receive(request.files, request.directory)
                        if self._changes_directory:
                            trial.enter_directory(self._scratch)
                        with self._log_files.open(trial.own_directory()) if self._log_files else nullcontext():
                            self._call_function(trial)
                        trial.check_stop_metrics()
                except BaseException as error:  # raised by user code; the controller fetches it with `Slot.error`
                    if _is_stop(error):
                        outcome = ENDED if trial.is_done else STOPPED
                    elif not is_clean_exit(error):
                        self._errors[request.trial_id] = error
                        if self._changes_directory:
                            explain_missing_input(error)
                        outcome = FAILED
                set_session(None)
                trial.leave_directory()
                self._trial = None  # clear this first, so that a trial is never seen as both finished and running
                self._ended.append((trial, outcome))
                self._collect_at = min(self._collect_at, time.monotonic() + HEARTBEAT_S)
        with suppress(TrialStopped), self._interrupting:  # or while this waits
            self._finished = threading.current_thread()
        with suppress(TrialStopped):
            self._signals.put(IDLE)

    def _call_function(self, trial: TrialSession) -> None:
        """Run the function. A trial's changes to its parameters, such as model weights, are private to it."""
        if trial.iteration and trial.iteration >= self._stop.get("training_iteration", inf):
            return  # the checkpoint is already at the iteration limit, as when PBT has copied a trial's final state
        run_function(trial, self.function, {name: api.get(ref) for name, ref in self._parameters.items()})

    @own_work
    def error(self, trial_id: str) -> None:
        """Raise a trial's exception so that the controller receives it with its traceback."""
        error = self._errors.pop(trial_id)
        if isinstance(error, SystemExit):
            raise TuneError(f"the trial called sys.exit({error.code!r})") from error
        raise error


def _ends_normally(error: BaseException) -> bool:
    return _is_stop(error) or is_clean_exit(error)


def _is_stop(error: BaseException) -> bool:
    """Return whether an exception is TrialStopped, possibly wrapped by a library."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_stop, error.exceptions))
    return isinstance(error, TrialStopped) or isinstance(error.__cause__, TrialStopped)


@own_work
def last_started_trial(folder: str, where: dict[str, Any]) -> str:
    """Return the ID of the last trial that a process ran, or "" if this host has no record of it.

    Args:
        folder: The experiment directory on its host.
        where: The process details returned by `Slot.process_info`.
    """
    try:
        with open(os.path.join(folder, f".work-{where['hostname']}-{where['pid']}.mark")) as file:
            return file.readline().rstrip("\n")
    except OSError:
        return ""
