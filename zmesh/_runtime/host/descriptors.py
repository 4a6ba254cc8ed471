"""Counts file descriptors, so that a node stops using more of them before none are left.

If no descriptor is left when a process of the same host connects, libzmq aborts the node (ipc_listener.cpp of 4.3.5).
So the last descriptors are reserved for such connections. When the reserve is reached, the node starts no more workers.
At half of it, the node closes unauthenticated connections (_runtime/network/accept_guard.py). Objects never get the
last ones.
"""

import contextlib
import resource

from zmesh import _system
from zmesh.exceptions import ConfigError

RESERVE_SHARE, RESERVE_MAX = 4, 8192  # the reserve is a quarter of the limit, but at most 8,192
RESERVE_MIN = 256  # and at least this, or half of the limit: a flood takes 100 before the node can react
LAST = 32  # not for objects; a program that connects takes three
# A node needs three to four for each worker, of which it may have 4,096, and for each member with which it has a link.
ENOUGH = _system.OPEN_FILES_MAX or 16_384

LEAST = 64  # a node uses 46 when it starts
AT_REST, PER_WORKER = 52, 4  # what a node uses with one program, and for each worker


def limit() -> int:
    """Return the number of files that this process may have open."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def raise_limit(wanted: int = 0) -> None:
    """Raise the limit of open files to the hard limit, or to `wanted` if that is less."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if _system.OPEN_FILES_MAX:
        wanted = min(wanted or _system.OPEN_FILES_MAX, _system.OPEN_FILES_MAX)
    most = hard if not wanted else wanted if hard == resource.RLIM_INFINITY else min(hard, wanted)
    if soft != resource.RLIM_INFINITY and (most == resource.RLIM_INFINITY or soft < most):
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (most, hard))


def check_limit() -> None:
    """Check that a node may open enough files to run.

    Raises:
        ConfigError: it may not.
    """
    if limit() != resource.RLIM_INFINITY and limit() < LEAST:
        text = f"a node needs at least {LEAST} open files, and the limit is {limit()}"
        raise ConfigError(f"{text}: raise it to {ENOUGH:,} or more; `ulimit -Hn` shows it")


def free() -> int:
    """Return how many more files this process may open."""
    return limit() - _system.count_descriptors()


def reserve(most: int = 0) -> int:
    """Return how many descriptors a node reserves for processes that connect, at this limit or that of this process."""
    most = most or limit()
    return min(max(most // RESERVE_SHARE, min(RESERVE_MIN, most // 2)), RESERVE_MAX)


def capacity(most: int) -> str:
    """Return how many workers a node can run at a limit of open files, as text. It always starts the first."""
    count = (most - reserve(most) - AT_REST) // PER_WORKER
    return f"about {count:,} workers" if count > 1 else "only one worker"


def warning() -> str:
    """Return a warning for the user if a node may open few files; "" if it may open enough."""
    most = limit()
    if most == resource.RLIM_INFINITY or most >= ENOUGH:
        return ""
    return (
        f"the node may open {most:,} files, which is enough for {capacity(most)}. For more, raise the limit "
        f"that `ulimit -Hn` shows to {ENOUGH:,}"
    )


def short(coming: int = 0, *, keep: int = 0) -> str:
    """Return a sentence if few descriptors are left, and "" otherwise.

    Args:
        coming: number of descriptors that the node will need soon.
        keep: number that must be left; 0: the reserve.
    """
    left, most = free(), limit()
    if left - coming >= (keep or reserve()):
        return ""
    return f"the node has {most - left:,} open files, and the limit is {most:,}: raise `ulimit -n` and restart the node"
