"""Tracks file descriptor usage, so that a node never runs out of descriptors.

If no descriptor is left when a process of the same host connects, libzmq aborts the node (ipc_listener.cpp of 4.3.5).
So the last descriptors are reserved for such connections. When the reserve is reached, the node starts no more workers.
When half of the reserve is used, the node closes recent TCP connections, which may be unauthenticated
(_runtime/network/accept_guard.py). The object store never uses the last CONNECTION_RESERVE descriptors.
"""

import contextlib
import resource

from zmesh import _system
from zmesh.exceptions import ConfigError

CLIENT_LIMIT = 65_536  # the open-file limit that a client requests, since it has a connection to each of its workers
# A node keeps 1/RESERVE_SHARE of its open-file limit free for incoming connections, but at most RESERVE_MAX
# descriptors.
RESERVE_SHARE, RESERVE_MAX = 4, 8192
# The minimum size of the reserve, capped at half of the open-file limit. A connection flood can use up 100 descriptors
# before the node reacts.
RESERVE_MIN = 256
CONNECTION_RESERVE = 32  # descriptors that the object store must leave free; a driver needs three to connect
# A node needs three to four descriptors for each worker and each connected member. It may have up to 4,096 workers.
RECOMMENDED_LIMIT = _system.OPEN_FILES_MAX or 16_384

REQUIRED_LIMIT = 64  # a node uses 46 descriptors when it starts
# A node with one driver uses BASELINE descriptors. Each worker adds PER_WORKER more.
BASELINE, PER_WORKER = 52, 4


def limit() -> int:
    """Return the number of files that this process may have open."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return soft


def raise_limit(wanted: int = 0) -> None:
    """Raise the limit of open files to the hard limit, or to `wanted` if that is less."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if _system.OPEN_FILES_MAX:
        wanted = min(wanted or _system.OPEN_FILES_MAX, _system.OPEN_FILES_MAX)
    target = hard if not wanted else wanted if hard == resource.RLIM_INFINITY else min(hard, wanted)
    if soft != resource.RLIM_INFINITY and (target == resource.RLIM_INFINITY or soft < target):
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))


def check_limit() -> None:
    """Check that a node may open enough files to run.

    Raises:
        ConfigError: The limit is too low.
    """
    if limit() != resource.RLIM_INFINITY and limit() < REQUIRED_LIMIT:
        text = f"a node needs at least {REQUIRED_LIMIT} open files, and the limit is {limit()}"
        raise ConfigError(f"{text}: raise it to {RECOMMENDED_LIMIT:,} or more; `ulimit -Hn` shows it")


def free() -> int:
    """Return how many more files this process may open."""
    return limit() - _system.count_descriptors()


def reserve(soft_limit: int = 0) -> int:
    """Return how many descriptors a node reserves for incoming connections.

    `soft_limit` defaults to the open-file limit of this process.
    """
    soft_limit = soft_limit or limit()
    return min(max(soft_limit // RESERVE_SHARE, min(RESERVE_MIN, soft_limit // 2)), RESERVE_MAX)


def capacity(soft_limit: int) -> str:
    """Describe how many workers a node can run under an open-file limit. A node always starts at least one worker."""
    count = (soft_limit - reserve(soft_limit) - BASELINE) // PER_WORKER
    return f"about {count:,} workers" if count > 1 else "only one worker"


def warning() -> str:
    """Return a warning for the user if a node's open-file limit is low, or else ""."""
    soft_limit = limit()
    if soft_limit == resource.RLIM_INFINITY or soft_limit >= RECOMMENDED_LIMIT:
        return ""
    return (
        f"the node may open {soft_limit:,} files, which is enough for {capacity(soft_limit)}. For more, raise the "
        f"limit that `ulimit -Hn` shows to {RECOMMENDED_LIMIT:,}"
    )


def shortage(upcoming: int = 0, *, keep: int = 0) -> str:
    """Return an error message if few descriptors are left, and "" otherwise.

    Args:
        upcoming: The number of descriptors that the node will need soon.
        keep: The number that must remain available. 0 means the reserve.
    """
    available, soft_limit = free(), limit()
    if available - upcoming >= (keep or reserve()):
        return ""
    used = soft_limit - available
    return f"the node has {used:,} open files, and the limit is {soft_limit:,}: raise `ulimit -n` and restart the node"
