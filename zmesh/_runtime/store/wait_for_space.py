"""Retries reading the arguments of a task while the store is full.

Two tasks would deadlock if each held some of its arguments while waiting for space for the rest. A task that finds
no space therefore releases all its arguments, and retries after a random pause.
"""

import random
from collections.abc import Callable
from time import monotonic, sleep

from zmesh.exceptions import StoreFullError, TaskError

# How long to keep retrying. Arguments that are too large ever to fit in the store also fail only after this time.
SPACE_TIMEOUT_S = 4.0
PAUSE_MIN_S, PAUSE_MAX_S = 0.02, 0.4


def retry_while_full[T](attempt: Callable[[], T]) -> T:
    """Return the result of `attempt`, retrying for up to SPACE_TIMEOUT_S while it raises StoreFullError.

    Args:
        attempt: the function to call. It must not keep references to objects when it raises.

    Raises:
        StoreFullError: the last attempt found no space.
    """
    deadline = monotonic() + SPACE_TIMEOUT_S
    while True:
        try:
            return attempt()
        except StoreFullError as error:
            if isinstance(error, TaskError) or monotonic() >= deadline:
                raise  # a TaskError is the stored result of a failed task, so retrying cannot change it
        # Sleep outside the `except` block, because the traceback keeps alive whatever `attempt` had read.
        sleep(random.SystemRandom().uniform(PAUSE_MIN_S, PAUSE_MAX_S))
