"""Saves an actor's state periodically, and restores that state when the actor is restarted or replaced.

The actor class defines what is saved. `__zmesh_save__()` returns the state, and `__zmesh_restore__(state)` restores it.
"""

import contextlib
import zlib
from math import inf
from time import monotonic, sleep
from typing import Any

from zmesh._base.log import warn
from zmesh.exceptions import ConfigError

DRAIN_INTERVAL_S = 1.0  # a concurrent actor is saved at least this often while its host is being drained
RETRY_S = 1.0  # minimum delay before retrying a checkpoint save or load after a storage error
RESTORE_TIMEOUT_S = 300.0  # how long a restarted actor keeps trying to load its checkpoint

_MISSING = object()


class Checkpoints:
    """The checkpoints of this process's actor. Main thread only.

    Args:
        instance: The instance of the user's class.
        store: An object with `save`, `load` and `delete` methods, such as a zmesh.util.checkpoint.Store.
        name: The key of the checkpoints in the store.
        interval_s: Seconds between checkpoints.
        is_persistent: Whether the checkpoints outlive the actor, so that a later actor with the same name can resume
            from them.
        is_sequential: Whether `call_finished` is invoked after every actor call. If so, an idle actor is not saved
            repeatedly.

    Attributes:
        due: The monotonic time of the next checkpoint, or inf if there is nothing to save until another call has run.
    """

    def __init__(
        self, instance: Any, store: Any, name: str, interval_s: float, *, is_persistent: bool, is_sequential: bool
    ) -> None:
        self._instance = instance
        self._store = store
        self._name = name
        # The entry that says why the checkpoint is out of date, while the state cannot be taken or pickled.
        self._problem_name = f"unsaved-{zlib.crc32(ascii(name).encode()):08x}"
        self._has_problem = False
        self._interval_s = interval_s
        self._is_persistent = is_persistent
        self._is_sequential = is_sequential
        self._saved_s = monotonic()
        self.due = inf if is_sequential else self._saved_s + interval_s

    def restore(self, *, is_restart: bool = False) -> None:
        """Restore the latest checkpoint, if there is one. Exceptions raised by `__zmesh_restore__` propagate.

        Raises:
            ConfigError: The previous actor has ended with a state that it could not take or pickle.
        """
        timeout_s = RESTORE_TIMEOUT_S if is_restart else 0.0
        if (problem := self._load(self._problem_name, timeout_s)) is not _MISSING:
            raise ConfigError(
                f"the latest state of {self._name} is lost, because saving it raised {problem}. To start from the "
                f"checkpoint before that, if there is one, call delete({self._problem_name!r}) on the actor's store"
            )
        state = self._load(self._name, timeout_s)
        if state is not _MISSING:
            self._instance.__zmesh_restore__(state)

    def _load(self, name: str, timeout_s: float) -> Any:
        """Load an entry. Retry after storage errors, because an actor that fails to start is never restarted."""
        deadline = monotonic() + timeout_s
        while True:
            try:
                return self._store.load(name, _MISSING)
            except OSError as error:
                if monotonic() >= deadline:
                    raise
                problem = f"cannot load the state of {self._name}; retrying for {timeout_s:g} s"
                warn("actors.state_not_loaded", f"{problem}: {error!r}", key=self._name)
            sleep(RETRY_S)

    def call_finished(self) -> None:
        """Schedule a checkpoint after a call. If the checkpoint is already due, save it now."""
        now = monotonic()
        self.due = min(self.due, self._saved_s + self._interval_s)
        if now >= self.due:
            self.save()

    def save(self) -> None:
        """Save a checkpoint now. If saving fails, warn and try again later."""
        delay_s = inf if self._is_sequential else self._interval_s
        try:
            self._store.save(self._name, self._instance.__zmesh_save__())
            self._clear_problem()
        except Exception as error:
            warn(
                "actors.state_not_saved",
                f"the state of {self._name} was not saved: {error!r}",
                key=f"{self._name} {type(error)}",
            )
            # After a storage error, retry on a timer. An idle actor receives no call that would trigger another save.
            if isinstance(error, OSError):
                delay_s = max(self._interval_s, RETRY_S)
            elif not self._has_problem:
                with contextlib.suppress(Exception):  # the store itself is unusable, which a restart finds too
                    self._store.save(self._problem_name, repr(error))
                    self._has_problem = True
        self._saved_s = monotonic()
        self.due = self._saved_s + delay_s

    def _clear_problem(self) -> None:
        if self._has_problem:
            self._store.delete(self._problem_name)
            self._has_problem = False

    def host_leaves(self) -> None:
        """Save a checkpoint and shorten the checkpoint interval, because this host is being drained.

        A single checkpoint would become stale: the host may keep running for a long time and then exit suddenly.
        """
        self._interval_s = 0.0 if self._is_sequential else min(self._interval_s, DRAIN_INTERVAL_S)
        self.save()

    def finish(self) -> None:
        """Handle a graceful exit: save a final checkpoint, or delete the checkpoints if they are not persistent."""
        if self._is_persistent:
            self.save()
            return
        try:
            self._store.delete(self._name)
            self._clear_problem()
        except Exception as error:  # the actor must still shut down
            warn("actors.state_not_deleted", f"the saved state of {self._name} was not deleted: {error!r}")
