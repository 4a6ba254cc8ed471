"""Tries again to read the arguments of a task while the store is full.

A task that holds some of its arguments while it waits for room for the others blocks other tasks that do the same. So a
task that finds no room releases all its arguments, and tries again after a random pause.
"""

import random
from collections.abc import Callable
from time import monotonic, sleep
from typing import TypeVar

from zmesh.exceptions import StoreFullError, TaskError

PATIENCE_S = 4.0  # also for arguments that will never fit
PAUSE_S = (0.02, 0.4)

T = TypeVar("T")


def when_full(attempt: Callable[[], T]) -> T:
    """Return what `attempt` returns. While it raises StoreFullError, call it again, for PATIENCE_S at most.

    Args:
        attempt: must keep no references to objects when it raises.

    Raises:
        StoreFullError: the last attempt found no room.
    """
    deadline = monotonic() + PATIENCE_S
    while True:
        try:
            return attempt()
        except StoreFullError as error:
            if isinstance(error, TaskError) or monotonic() >= deadline:
                raise  # if the argument is itself a StoreFullError of a task, it will not change
        sleep(random.uniform(*PAUSE_S))  # after the `except`: the error's traceback refers to what `attempt` had read
