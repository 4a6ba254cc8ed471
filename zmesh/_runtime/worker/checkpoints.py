"""Saves an actor's state periodically, and restores it in the actor that replaces it.

The class says what the state is: `__zmesh_save__()` returns it, `__zmesh_restore__(state)` takes it over.
"""

import sys
from math import inf
from time import monotonic, sleep
from typing import Any

LEAVING_S = 1.0  # from one state to the next while the host leaves, if calls run side by side
RETRY_S = 1.0  # minimum delay before an idle actor tries again to write its state
RESTORE_TIMEOUT_S = 300.0  # how long a restarted actor waits for its storage

_MISSING = object()


class Checkpoints:
    """The states of the actor of this process. Main thread only.

    Args:
        instance: the instance of the user's class.
        store: has `save`, `load` and `delete`, as zmesh.util.checkpoint.Store.
        name: under which the states lie there.
        every_s: seconds from one state to the next.
        lasts: whether the states outlive the actor, as another with its name may go on from them.
        quiet: whether the instance changes in calls that this process counts one by one: then nothing is saved between.

    Attributes:
        due: when to save the next one, in monotonic seconds; inf: not before there is another call.
    """

    def __init__(self, instance: Any, store: Any, name: str, every_s: float, *, lasts: bool, quiet: bool) -> None:
        self._instance = instance
        self._store = store
        self._name = name
        self._every_s = every_s
        self._lasts = lasts
        self._quiet = quiet
        self._saved = monotonic()
        self.due = inf if quiet else self._saved + every_s

    def restore(self, *, is_restart: bool = False) -> None:
        """Give the instance the last state, if there is one. Raises what the class raises."""
        state = self._load(RESTORE_TIMEOUT_S if is_restart else 0.0)
        if state is not _MISSING:
            self._instance.__zmesh_restore__(state)

    def _load(self, timeout_s: float) -> Any:
        """Load the state, waiting out a storage outage, because an actor that fails to start is never restarted."""
        deadline, has_warned = monotonic() + timeout_s, False
        while True:
            try:
                return self._store.load(self._name, _MISSING)
            except OSError as error:
                if monotonic() >= deadline:
                    raise
                if not has_warned:
                    problem = f"cannot load the state of {self._name}; retrying for {timeout_s:g} s"
                    print(f"zmesh worker: {problem}: {error!r}", file=sys.stderr)
                    has_warned = True
            sleep(RETRY_S)

    def called(self) -> None:
        """Note that a call has ended, and save the state if that is due."""
        now = monotonic()
        self.due = min(self.due, self._saved + self._every_s)
        if now >= self.due:
            self.save()

    def save(self) -> None:
        """Save the state now. What prevents it is printed, and it is tried again later."""
        delay_s = inf if self._quiet else self._every_s
        try:
            self._store.save(self._name, self._instance.__zmesh_save__())
        except Exception as error:
            print(f"zmesh worker: the state of {self._name} was not saved: {error!r}", file=sys.stderr)
            if isinstance(error, OSError):  # the storage may recover, and no further call may come
                delay_s = max(self._every_s, RETRY_S)
        self._saved = monotonic()
        self.due = self._saved + delay_s

    def host_leaves(self) -> None:
        """Save the state now, and after each call that follows: the host may wait long for others, and then goes."""
        self._every_s = 0.0 if self._quiet else min(self._every_s, LEAVING_S)
        self.save()

    def end(self) -> None:
        """The actor ends in good order: save its last state if it outlives the actor, else remove all."""
        if self._lasts:
            self.save()
        else:
            self._store.delete(self._name)
