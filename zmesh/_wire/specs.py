"""What a worker needs to know about a function, beside its pickle. Work and Call messages carry it as a map.

An absent key means the default, so that an ordinary task sends an empty map. The records of detached actors store these
maps, so a key must keep its name and meaning.
"""

from typing import Any, NotRequired, TypedDict, cast

from zmesh._wire.ids import PeerID

_OF_PROGRAM = ("code", "snapshot", "versions")

# How an actor serves its calls.
ActorPlan = TypedDict(
    "ActorPlan",
    {
        # The maximum number of concurrent calls in each concurrency group. The default group is named "".
        "places": dict[str, int],
        "async": bool,
        # Resources that the actor needs only to start, and that are released once `__init__` has returned.
        "lent": dict[str, int],
        "name": str,  # the actor's registered name, or ""
        # What happens to the actor when its host leaves the mesh: whether it moves to another host or runs until it
        # finishes.
        "drain": NotRequired[str],
        "own": NotRequired[bool],  # whether `__init__` is zmesh's own work
        # How often a detached actor had been restarted before its current owner submitted this creation task.
        "earlier_attempts": NotRequired[int],
    },
)


class SpecOptions(TypedDict, total=False):
    """The options of a task, of an actor's creation or of an actor's method."""

    own: bool  # whether this is zmesh's own work; see _base/own_work.py
    retry: bool  # whether exceptions may be retried
    backpressure: int  # how many unread items a stream may have

    # Of tasks and creations.
    once: bool  # whether the task would not be retried if its worker were killed for memory
    max_calls: int  # the worker exits after this many calls
    function: str  # the name under which those calls are counted
    group: dict[str, Any]  # the placement group that nested tasks inherit
    env: dict[str, Any]  # the description of the runtime environment
    place: dict[str, Any]  # the driver's directory and process state, if they have changed since it connected
    code: list[Any]  # the digest, ObjectID and index of the archive of the program's modules
    snapshot: Any  # the `Package` of a detached actor's copy of the shared directories
    versions: tuple[PeerID, bytes]  # the driver, and a summary of its packages
    actor: ActorPlan  # marks a creation

    # Of methods.
    method: str
    concurrency_group: str
    internal: bool  # whether it belongs to an actor of zmesh's libraries


def program_of(options: SpecOptions) -> SpecOptions:
    """Return the options that describe the program, which nested tasks inherit."""
    return cast(SpecOptions, {name: value for name, value in options.items() if name in _OF_PROGRAM})
