"""All that the libraries need from the runtime beyond the public API. They import nothing else from it.

Each function connects to a mesh first if this process has no session yet.
"""

import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from zmesh import _system
from zmesh._api.connection import find_ray_node as find_ray_node
from zmesh._api.connection import init_for_any_python as init_for_any_python
from zmesh._api.functions import auto_init
from zmesh._api.growth import Backlog as Backlog
from zmesh._api.growth import node_cpus as node_cpus
from zmesh._api.growth import planned_pool_cpus as planned_pool_cpus
from zmesh._api.growth import wait_for_cpus as wait_for_cpus
from zmesh._api.growth import watch_backlog as watch_backlog
from zmesh._api.shares import has_changed_input as has_changed_input
from zmesh._api.shares import is_fenced as is_fenced
from zmesh._api.shares import is_in_snapshot as is_in_snapshot
from zmesh._api.shares import is_named as is_named
from zmesh._api.shares import is_shared as is_shared
from zmesh._api.shares import locate as locate
from zmesh._api.shares import read_only as read_only
from zmesh._api.shares import repeatable_changes as repeatable_changes
from zmesh._core.object_values import node_of
from zmesh._core.output.lines import DASK_TASK as DASK_TASK
from zmesh._runtime.host import processes, time_slices
from zmesh._runtime.host.machine import is_loopback as is_loopback
from zmesh._runtime.program import preload, ray_mode
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.session.session import get_current
from zmesh._runtime.values import definitions, serialization
from zmesh._runtime.values.by_value import sending_annotations as sending_annotations
from zmesh._runtime.values.foreign_classes import cloud_loads as cloud_loads
from zmesh._runtime.values.importability import is_by_value
from zmesh._runtime.values.state import THREAD
from zmesh._wire.ids import NODE_ID_BYTES
from zmesh._wire.messages import STORED

if TYPE_CHECKING:
    import asyncio


# The node.


class NodeInfo(NamedTuple):
    """The node that this process is connected to.

    Attributes:
        id: Its ID, in hexadecimal.
        run_dir: The directory of its sockets and records; "" in an in-process mesh.
        relay: For a guest, the ID of the member through which it reaches the mesh; otherwise None.
        is_private: It was started for this program, and stops with it.
        is_in_process: The mesh runs inside this process, as in `zmesh.testing.mesh()`.
    """

    id: str
    run_dir: str
    relay: str | None
    is_private: bool
    is_in_process: bool


def node_info() -> NodeInfo:
    """Return facts about this process's node, without sending a message."""
    info = auto_init().information
    is_private, is_in_process = bool(info.get("private")), bool(info.get("local"))
    return NodeInfo(info["node"], info.get("run_dir", ""), info.get("relay") or None, is_private, is_in_process)


def node_of_object(ref: ObjectRef[Any]) -> str:
    """Return the ID of the node that stores an object, or "" if it is small, or this process does not know yet."""
    value = ref._entry.value
    return node_of(value).hex() if ref._entry.status == STORED and type(value) is tuple else ""


def node_of_actor(actor: Any) -> str:
    """Return the ID of an actor's node, or "" if this process has not seen it run. Sends no message."""
    record = actor._session.core.actors.known.get(actor._session.object_id(actor._entry))
    return "" if record is None else str(record.peer[:NODE_ID_BYTES].hex())


def is_address(name: str) -> bool:
    """Return whether a value of ZMESH_NODE has the addresses of members, rather than the name of a local node."""
    from zmesh._runtime.host import rundir

    return rundir.is_address(name)


def was_away(began_s: float, deadline: float) -> bool:
    """Return whether this machine was offline or asleep during a wait that has just timed out."""
    return auto_init().was_away(began_s, deadline)


def withdraw_call(ref: ObjectRef[Any]) -> None:
    """Cancel an actor call unless it has started. Unlike after `cancel`, one that has started keeps its outcome."""
    ref._session.withdraw(ref._entry)


def shown_as_task(is_success: Callable[[BaseException], bool]) -> AbstractContextManager[None]:
    """Return a context whose block monitoring shows as a task, with the name of this process's actor.

    This is for an actor that runs the user's code in one thread, and all of whose methods are `own_work`.

    Args:
        is_success: Returns whether an exception is a normal end. Otherwise the task has failed, or with a
            KeyboardInterrupt has been cancelled.
    """
    worker = getattr(get_current(), "worker", None)
    if worker is None or worker.has_terminal or worker.actor is None:
        return nullcontext()
    context: AbstractContextManager[None] = worker.shown_as_task(is_success)
    return context


def describe_mounts(found: Sequence[str]) -> tuple[str, bool]:
    """Describe the key `mounts` of a node's status, and return whether the node has no limits."""
    from zmesh._runtime.share import ability

    return ability.describe(found), ability.FULL in found


def may_use_other_hosts() -> bool:
    """Return whether tasks may run, now or later, where this host's files are missing. Sends no message."""
    return not node_info().is_in_process and auto_init().environments.may_use_other_hosts


def snapshot_digest() -> str:
    """Return the digest of the files that a detached actor would get on other hosts now, or "" if it needs none."""
    environments = auto_init().environments
    if not may_use_other_hosts():
        return ""
    added = environments.options_for_detached({**environments.program_package(), "env": environments.of_task(None)})
    return str(added["snapshot"].digest) if "snapshot" in added else ""


def private_directory(key: str, name: str) -> str:
    """Return the directory for a key in this host's cache. `zmesh leftovers` lists the files that stay there."""
    from zmesh._runtime.files import leftovers

    return leftovers.private_directory(key, name)


def node_variables() -> dict[str, str]:
    """Return the environment with which this process's node started. A worker's own also has that of its program."""
    variables = _system.initial_environment(node_status()["pid"])
    return {os.fsdecode(name): os.fsdecode(value) for name, value in variables.items()}


def installed_versions() -> dict[str, str]:
    """Return the version of each distribution of this process, by canonical name. Needs no session."""
    from zmesh._runtime.host import packages

    return packages.versions()


def node_status() -> dict[str, Any]:
    """Ask this process's node for its resources and its view of the members."""
    return auto_init().status(brief=True)


def before_exit(hook: Callable[[], None]) -> None:
    """Call a function before this process waits for its pending calls at exit, to end those that never finish."""
    if hook not in (hooks := auto_init().ending):
        hooks.append(hook)


# Async actors.


class ActorLoop(Protocol):
    """The event loop of an async actor. Use it only from that loop.

    Attributes:
        held_up: Called with the duration in seconds of an iteration that blocked the loop for too long.
        may_wait: Suppresses the warning about a blocking `get` in the loop.
    """

    held_up: Callable[[float], None] | None
    may_wait: bool

    def give(self, ref: ObjectRef[Any], future: "asyncio.Future[Any]") -> None:
        """Complete the future with the value or error of the ref."""

    async def settle_calls(self) -> None:
        """Wait until all callers but the owner have the results of their running calls, and of all earlier ones.

        The actor must reject their further calls. However it then ends, they get no error with `may_have_run`.
        """


def actor_loop() -> ActorLoop | None:
    """Return the event loop of this process if it is an async actor, or None."""
    actor = auto_init().in_actor()
    loop: ActorLoop | None = None if actor is None else actor.loop
    return loop


def file_check() -> Callable[[float], None] | None:
    """Return what raises if this actor has been refused a file since a monotonic time, or None if it never is."""
    session = get_current()
    actor = None if session is None else session.in_actor()
    return None if actor is None else actor.file_check()


def stop_busy_polling() -> None:
    """Make this process sleep at once when it waits for messages. For servers, which compete with their clients."""
    auto_init().reactor.spinning.stop()


def use_default_time_slices() -> None:
    """Give this thread the kernel's default time slices, which favour throughput over latency."""
    time_slices.restore()


# Ray. These functions need no session.


def has_ray_semantics() -> bool:
    """Return whether this program has asked for Ray's behaviour where zmesh differs on purpose."""
    return ray_mode.has_semantics()


def keep_stand_in(variables: dict[str, str]) -> dict[str, str]:
    """Return the environment of a command with a PYTHONPATH that keeps `zmesh as-ray` in effect, if it is."""
    return ray_mode.keep_stand_in(variables)


def with_local_stand_in(variables: dict[str, str]) -> dict[str, str]:
    """Adapt the variables of a command from another host, which may have been run by `zmesh as-ray`, to this host."""
    return ray_mode.with_local_stand_in(variables)


def install_packages(runtime_env: dict[str, Any], python_path: str) -> str:
    """Return the virtual environment for the key "pip" of a job with this PYTHONPATH. Its workers use the same one."""
    from zmesh._options.environments import requirements
    from zmesh._runtime.files.cache import Cache, cache_root
    from zmesh._runtime.worker.virtual_environments import virtual_environment

    if ray_mode.STAND_IN in python_path:
        ray_mode.stand_in()
    wanted = requirements(runtime_env["pip"])
    return Cache(cache_root()).get(*virtual_environment(*wanted, runtime_env.get("env_vars", {})))


# User code. These functions need no session.


def submit_unchanged(function: Any, *args: Any) -> Any:
    """Like `function.remote`, but with the variables that its first call has captured, whatever has changed since."""
    session = function._session
    if session is None or session.closed:
        return function.remote(*args)
    return session.tasks.submit(function._spec, args, {}, function._captured_globals)


def serialize(value: object, what: str) -> tuple[bytes, list[Any]]:
    """Pickle a value as a task argument is pickled. `what` names it in errors.

    Returns:
        The bytes, and the refs inside the value. Keep the refs for as long as the bytes may be deserialized.
    """
    packed = serialization.pack(value, what)
    return serialization.to_inline(packed), packed.refs


def is_serializing() -> bool:
    """Return whether this thread is pickling a value for another process of the mesh, so that it may contain refs."""
    return bool(THREAD.ref_lists) and isinstance(THREAD.ref_lists[-1], list)


def is_pickled_by_value(module: ModuleType) -> bool:
    """Return whether other processes cannot import a module, as when it was loaded from a path."""
    return is_by_value(module)


def comparable(data: bytes) -> bytes:
    """Return the bytes of `serialize` without the random tokens of sentinels, for comparison with another run."""
    from zmesh._runtime.values import sentinels

    return sentinels.without_tokens(data)


def deserialize(data: bytes) -> Any:
    """Return the value that `serialize` was given."""
    return serialization.unpack_inline(data)


def load_private_copy[T](read: Callable[[], T]) -> T:
    """Call a function that unpickles user code, and give that code its own copy of the script's classes."""
    value, defined = definitions.load(read, is_private=True)
    definitions.run_with(defined)
    definitions.forget_tasks()
    return value


def heavy_modules(values: Iterable[Any]) -> list[str]:
    """Return the installed packages that the values need and that are slow to import."""
    return preload.heavy_modules(preload.referenced_values(values))


def preload_in_node(modules: Iterable[str]) -> None:
    """If this program starts a node later, have it import the modules once for all its workers."""
    processes.libraries.extend(modules)


def is_first_attempt() -> bool:
    """Return whether the running task is neither a retry nor the reconstruction of a lost result."""
    session: Any = get_current()
    return not session.core.thief.running.attempt
