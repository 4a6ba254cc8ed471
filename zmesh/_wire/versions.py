"""What the release of a peer can do. No other module compares versions of zmesh, or infers one.

Code that must treat an earlier release differently asks `supports`, or `offers` if it has only the handle of an actor.
See docs/internals/protocol.md.

In these places the sender cannot know its receiver, or no version is sent. Their form on the wire must stay:

- `pickling.name_or`, and the loader of views in `_parallel/memmaps.py`: a pickle falls back if its reader lacks a name.
- A chunk of `zmesh.map` is a tuple if it may end early. Earlier workers run it to its end, like a list.
- `TaskContext.is_earlier_release` of Data keeps its default if the driver has 0.2.0, which does not send it.
- `ChainFunction.helper_retries` of Data is missing if the driver has 0.4.0 or less; its calls are not shared then.
- `join` of a collective group's actor returns True if it has `spans_programs`, and None in earlier releases.
"""

from zmesh._version import __version__

# Nodes and drivers of different releases can work together if they have the same major protocol version.
PROTOCOL_MAJOR = 2
FIRST_VERSION = "0.1.0.dev0"  # assumed for releases that use protocol 1, whose handshakes carry no version
RANK_PROTOCOL = 3  # what a rank of Train reports instead of its version

Capability = tuple[int, int]  # the first release that has it

CLASS_UPDATES = 0, 3  # a worker applies changes to the script's classes, at least by replacing whole classes
JOB_RUNTIME_ENV = 0, 3  # a job's runtime environment may have more than its directory and variables
RANK_PORT_TESTS = 0, 3  # a rank has `open_test_port` and `try_ports`
RANK_CLOSING = 0, 3  # a rank has `close`
SUPERVISION = 0, 3  # a node can move detached actors and placement groups to other nodes

ESCAPED_JOB_IDS = 0, 4  # a job's ID is escaped before it is used as a path
HOST_TASKS = 0, 4  # a worker has the functions with which a program fetches the files that its tasks have written
MERGED_CLASS_UPDATES = 0, 4  # a worker takes single variables from a class update
REPEATED_ARGUMENTS = 0, 4  # a worker reads calls that refer to parts of an earlier call's arguments
SMALL_CHUNKS = 0, 4  # a node serves objects in chunks below the full size

JOB_COPIES = 0, 5  # a host can run a job in a copy of its directory, and return what the job has written
LAYERED_PACKAGES = 0, 5  # a worker reads a directory that is sent as a package and later changes
LEFTOVER_REMOVAL = 0, 5  # a host can remove the files that stayed in its copies
POOL_INHERITANCE = 0, 5  # an Executor's worker takes over the variables of the program's modules
RANK_TRIALS = 0, 5  # a rank has `enter_trial`
RANK_CALLBACK_CALLS = 0, 5  # a rank's `begin` has `are_peers_current`, and its callbacks make the same collective calls
READ_REPORTS = 0, 5  # a worker reports which files of a copy its tasks read
SHARED_DIRECTORIES = 0, 5  # a node exports and mounts directories

# The methods that the actors of earlier releases lack.
LISTENER_PORT_STATUS = "port_status"
REPLICA_INPUT_CHECKS = "is_outdated"


def supports(version: str, capability: Capability) -> bool:
    """Return whether a version of zmesh has a capability. An unknown version is assumed to have all."""
    major, minor, *_ = f"{version}.".split(".")
    return not (major.isdecimal() and minor.isdecimal()) or (int(major), int(minor)) >= capability


def offers(actor: object, method: str) -> bool:
    """Return whether the release of an actor has one of the methods above."""
    return hasattr(actor, method)


def lists_packages(reply: dict[str, object]) -> bool:
    """Return whether a member's release includes its distributions in its reply to `zmesh doctor`."""
    return "packages" in reply


def reports_network_waits(stats: dict[str, object]) -> bool:
    """Return whether a host's release includes the workers that wait for data in its statistics."""
    return "network_waits" in stats


def is_this_release(version: str) -> bool:
    """Return whether a peer has the same code as this process, which no capability guarantees."""
    return version == __version__


def of_worker(*, is_remote: bool, fetches_functions: bool) -> str:
    """Return the latest version that the sender of a Steal may have."""
    return "0.3" if is_remote and not fetches_functions else __version__


def of_copy(*, has_reported_reads: bool) -> str:
    """Return the latest version that the sender of a CopyReport may have."""
    return __version__ if has_reported_reads else "0.4"


def of_rank(protocol: int | None) -> str:
    """Return the latest version that a rank of Train may have, given the protocol that it reports."""
    return "0.2" if protocol is None else "0.4" if protocol < RANK_PROTOCOL else __version__


def incompatible(party: str, its_version: str, other: str, other_version: str = __version__) -> str:
    """Return the error message for a protocol mismatch between two parties, such as "the node" and "this program"."""
    return (
        f"{party} runs zmesh {its_version or FIRST_VERSION} and {other} runs zmesh {other_version or FIRST_VERSION}, "
        "which cannot work together"
    )


def different_release(of_joiner: str, of_mesh: str) -> str:
    """Return the error message for a node or driver that cannot join because the mesh uses a different protocol."""
    return f"{incompatible('this host', of_joiner, 'the mesh', of_mesh)}: install the same version on all hosts"


def join_refusal(why: str, of_mesh: str) -> str:
    """Return why a member has refused this node. The first release sends no version, and its reason names none."""
    return why if of_mesh else different_release(__version__, FIRST_VERSION)
