"""Starts, finds and stops the session that connects this process to a mesh. Thread-safe."""

import atexit
import contextlib
import os
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from zmesh._base.log import warn
from zmesh._base.ray_variants import has_ray_attributes
from zmesh._base.tracebacks import (
    call_site,
    fail_at_exit,
    hide_frames_at_prompt,
    is_called_at_module_level,
    mark_exiting,
    preserve_sigint_exit,
    restore_exception_hook,
    shortened,
)
from zmesh._options import init as init_settings
from zmesh._options.limits import JOB_CONFIG_VARIABLE
from zmesh.exceptions import ConfigError, LocalProtocolError, MeshError, NotRunningError

if TYPE_CHECKING:
    from zmesh._runtime.session.session import Session

_lock = threading.Lock()
_session: "Session | None" = None
_pid = 0
_init_site = ""  # the file:line that called `init`
_init_arguments: dict[str, Any] = {}  # its non-default arguments
_is_for_jobs = False  # a job client has started the session, so `init` may replace it
_is_pinned = False  # `init` and `shutdown` do nothing; see `keep`
refusal = ""  # why this process must not start a session, if so


@has_ray_attributes("dashboard_url", "disconnect")
class Context:
    """The return value of `init`.

    As a context manager it calls `shutdown` on exit, unless the program was already connected before that `init`.

    Attributes:
        address_info: Details of the connection; `context[key]` reads one of them. The keys are `node` (the node's ID in
            hexadecimal), `pid` (of the node), `private` (a bool), `run_dir` (a path) and `relay` (the ID of the member
            reached at "HOST:PORT", otherwise ""). In local mode they are `node`, `pid` and `local`.
    """

    def __init__(self, info: dict[str, Any], *, connected: bool) -> None:
        self.address_info = info
        self._connected = connected

    def __enter__(self) -> "Context":
        return self

    def __exit__(self, *exc: object) -> None:
        if self._connected:
            shutdown()

    def __getitem__(self, key: str) -> Any:
        return self.address_info[key]

    def __repr__(self) -> str:
        return f"zmesh.Context({self.address_info})"


@shortened
def init(
    address: str | None = None,
    *,
    num_cpus: float | None = None,
    num_gpus: int | None = None,
    resources: Mapping[str, float] | None = None,
    memory: int | None = None,
    object_store_memory: int | None = None,
    ignore_reinit_error: bool = False,
    log_to_driver: bool = True,
    local: bool = False,
    key_file: str | os.PathLike[str] | None = None,
    spill_directory: str | os.PathLike[str] | None = None,
    spill_bytes_max: int | None = None,
    spill_compression: str = "none",
    namespace: str | None = None,
    runtime_env: Mapping[str, Any] | None = None,
    labels: Mapping[str, str] | None = None,
    logging_level: int | str | None = None,
    preload: Sequence[str] = (),
    memo: str | os.PathLike[str] | None = None,
    ray_semantics: bool | None = None,
    share: Sequence[str | os.PathLike[str]] | None = None,
    **others: Any,
) -> Context:
    """Connect this program to a mesh, and wait until its node responds.

    Calling `init` is optional: the first function that needs a connection calls it with the defaults, and tasks are
    already connected. A second call with the same settings returns the context again, so a notebook cell can be run
    twice.

    A *private node* is started for this program and stops with it. The settings from `num_cpus` to
    `object_store_memory`, `labels` and the spill settings configure a private node; they are ignored when the program
    connects to a running one.

    A forked child joins its parent's node and inherits the parent's namespace and runtime environment, unless it passes
    a different address or node settings, or calls `shutdown` first.

    Args:
        address: The node to connect to. None selects the node named by `ZMESH_NODE`, otherwise the running node named
            "default" (started by `zmesh up`), otherwise a new private node. "auto" does the same, but raises
            NotRunningError instead of starting a private node. "local" always starts a private node. "HOST:PORT" or an
            IP address starts a private node that joins a remote mesh through that member. Any other string is the name
            of a running node on this host.
        num_cpus: Number of CPUs that tasks can reserve. Default: the CPUs in this process's affinity mask, capped by
            its cgroups.
        num_gpus: Number of GPUs that tasks can reserve. Default: all detected GPUs.
        resources: Custom resources, as `{name: amount}`. By default there is only 1 unit of `accelerator_type:NAME` for
            each NVIDIA GPU model present, such as A100.
        memory: Bytes of memory that tasks can reserve. Default: the physical memory, capped by the cgroup's limit.
        object_store_memory: Bytes of shared memory for objects, at least 1 MiB. Default: 30 % of the physical memory,
            or of the cgroup's limit if that is lower.
        ignore_reinit_error: If zmesh is already running in this process with different settings, do nothing instead of
            raising an error.
        log_to_driver: Print the output of tasks and actors in this program, with each line prefixed by `(function
            pid=N)`.
        local: Run each task inside `.remote()`, in the calling thread, without other processes or sockets, so that
            breakpoints and profilers work. See docs/guides/testing.md for the differences.
        key_file: Path of the keyring used with "HOST:PORT". Default: the path that `zmesh key path` prints.
        spill_directory: Directory to which objects are spilled when the object store is full. Default: a directory in
            the user's cache.
        spill_bytes_max: Maximum number of bytes to spill. By default, spilling stops when 5 % of the disk is left.
        spill_compression: Compression of spilled objects, "none" or "lz4".
        namespace: The namespace in which this program looks up named actors. Default: one of its own, except for
            detached actors, which all such programs share in the namespace "default".
        runtime_env: Environment variables, files and packages for all tasks of this program. See
            docs/guides/runtime-env.md.
        labels: Node labels by which tasks can select the node, as `{label: value}` with string values.
        logging_level: Level of the `zmesh` logger in this process. None leaves it unchanged.
        preload: Modules to import once on each host, for all its workers, before tasks need them.
        memo: The folder or URL in which functions with `memo=True` cache their results. Default: the value of
            `ZMESH_MEMO`.
        ray_semantics: Behave as Ray does where zmesh differs on purpose, in this program and its tasks: work that
            no node can run stays pending, tasks without `num_gpus` see all GPUs, and others that
            docs/reference/ray-api.md lists. Default: True under `zmesh as-ray`, otherwise False.
        share: Directories of this machine that tasks and actors on all hosts see live, at the same paths, in addition
            to the program's. Default: those in `ZMESH_SHARE`, separated by colons. See docs/guides/files.md.
        others: Settings of Ray that zmesh does not support. They are accepted only with values that have no effect.

    Returns:
        A `Context`. As a context manager it calls `shutdown` on exit, unless the program was already connected.
        `context[key]` reads the dict `context.address_info`, whose keys are `node` (the node's ID in hexadecimal),
        `pid` (of the node), `private`, `run_dir` and `relay` (the ID of the member reached at "HOST:PORT", otherwise
        ""). In local mode they are `node`, `pid` and `local`.

    Raises:
        LocalProtocolError: zmesh is already running in this process with different settings. Call `shutdown` first.
        NotRunningError: The node does not exist or does not respond.
        ConfigError: A setting is invalid.
        MeshError: The node runs an incompatible version of zmesh.

    Example:
        >>> with zmesh.init(num_cpus=2):
        ...     zmesh.get(zmesh.put("value"))
        'value'
    """
    arguments = init_settings.non_default(locals())
    init_settings.check_others(others)
    with _lock:
        if not is_initialized() or (_session is not None and _session.lost):
            _start_session(arguments, logging_level, ignore_reinit_error)
            return Context(_information(), connected=True)
        imported = not _has_own_session() and is_called_at_module_level()  # a task imports a module with init()
        if not (_is_pinned or imported) and _replace_job_session(arguments, logging_level):
            return Context(_information(), connected=True)
        if not (ignore_reinit_error or _is_pinned or imported):
            init_settings.check_reinit(arguments, *((_init_site, _init_arguments) if _has_own_session() else ("", {})))
        elif _is_for_jobs and (ignored := ", ".join(sorted(arguments.keys() - {"address"}))):
            raise ConfigError(f"init() cannot apply {ignored}, because a job client has connected. Call init() first")
        return Context(_information(), connected=False)


def _replace_job_session(arguments: dict[str, Any], logging_level: int | str | None) -> bool:
    """Reconnect to the node of a job client if `init` has other settings for the program. Return whether it has."""
    global _session
    if not (_is_for_jobs and _has_own_session()) or arguments.items() <= _init_arguments.items():
        return False
    address, requested = _init_arguments["address"], arguments.get("address", "auto")
    if arguments.get("local") or require_running().tasks.has_user_code:
        return False
    if requested != "auto" and find_ray_node(requested) != find_ray_node(address):
        return False
    require_running().shutdown()
    _session = None
    _start_session(arguments | {"address": address}, logging_level, False)
    return True


def find_ray_node(address: str | None) -> str:
    """Return the name or HOST:PORT of the running node that Ray's tools would use for an address, such as a URL."""
    from zmesh._runtime.connect import ray_addresses

    node = ray_addresses.resolve(_or_default(address or "auto"))
    return "default" if node in (None, "auto") else str(node)


def _or_default(address: str | None) -> str | None:
    from zmesh._runtime.program import ray_mode

    default = os.environ.get("ZMESH_NODE") or (ray_mode.is_standing_in() and os.environ.get("RAY_ADDRESS"))
    return address if address not in (None, "auto") else default or address


def init_for_any_python(address: str) -> None:
    """Connect as `init(address)` does, for a program whose tasks run only zmesh's own code.

    From a machine without a node, such a program can also use members with another minor version of Python.
    """
    with _lock:
        if not is_initialized():
            _start_session({"address": address}, None, False, any_python=True)


def init_for_commands(
    address: str | None, directories: Sequence[str], *, worker_ahead: bool, imports: Sequence[str]
) -> None:
    """Connect as `init(address)` does, for shell commands that run in these directories, or else in the hosts' own.

    With `worker_ahead`, a worker starts while this process imports the modules of its session. The worker gets the
    directory and environment that this process has before those imports, so no other thread may change them meanwhile.
    A remote client imports the modules in `imports` while its node starts.
    """
    with _lock:
        if not is_initialized():
            arguments = {"address": address} if address else {}
            _start_session(arguments, None, False, worker_ahead=worker_ahead, directories=directories, imports=imports)


def _inherit_from_parent(arguments: dict[str, Any], ignore_reinit_error: bool) -> tuple[dict[str, Any], str | None]:
    """Return the arguments of `init`, and in a forked child that can use its parent's node, that node's directory."""
    parent = getattr(_session_module(), "inherited", None)
    if parent is None or (not ignore_reinit_error and init_settings.needs_different_node(arguments, _init_arguments)):
        return arguments, None
    inherited = {"namespace": parent.actors.namespace, "runtime_env": parent.environments.here}
    inherited["ray_semantics"] = parent.has_ray_semantics()
    arguments = _init_arguments | {name: value for name, value in inherited.items() if value} | arguments
    return arguments, parent.information.get("run_dir")


def _start_session(
    arguments: dict[str, Any],
    logging_level: int | str | None,
    ignore_reinit_error: bool,
    *,
    any_python: bool = False,
    worker_ahead: bool = False,
    directories: Sequence[str] | None = None,
    imports: Sequence[str] = (),
) -> None:
    """Start the session from the non-default arguments of `init`. The caller holds the lock."""
    global _session, _pid, _init_site, _init_arguments, _is_for_jobs
    if refusal:
        raise ConfigError(refusal)
    if _session is not None and _has_own_session() and _session.lost:  # its node has died
        _session.shutdown()
        _session = None
    init_settings.set_logging_level(logging_level)
    arguments, parent_node = _inherit_from_parent(arguments, ignore_reinit_error)
    environment = _environment(arguments["runtime_env"]) if "runtime_env" in arguments else None
    if JOB_CONFIG_VARIABLE in os.environ and "ZMESH_JOB" in os.environ and not (any_python or arguments.get("local")):
        environment = _within_job(environment or {})
    init_settings.set_memo(arguments.get("memo"))
    _set_ray_semantics(arguments.get("ray_semantics"))
    with contextlib.ExitStack() as on_error:
        on_error.callback(_restore_hooks)
        settings = init_settings.node_settings(arguments) | {"any_python": any_python, "worker_ahead": worker_ahead}
        session = _connect(arguments, settings | {"imports": imports}, parent_node, directories)
        on_error.callback(session.shutdown)
        if session.information.get("relay") or session.information.get("private") is False:
            environment = _with_interpreter_variables(environment or {})
        if environment:
            session.environments.enter(environment)
        on_error.pop_all()
    _session, _pid, _init_site, _init_arguments = session, os.getpid(), call_site(), arguments
    _is_for_jobs = any_python
    if "multiprocessing.util" in sys.modules and sys.modules["multiprocessing"].parent_process() is not None:
        # A process that `multiprocessing` has forked skips `atexit`. This finalizer is the last to run there.
        sys.modules["multiprocessing.util"].Finalize(None, _await_writes_of_child, exitpriority=-sys.maxsize)


def _with_interpreter_variables(environment: dict[str, Any]) -> dict[str, Any]:
    """Add variables such as PYTHONOPTIMIZE, for which the workers of a node that others have started need a restart."""
    from zmesh._runtime.program.state import interpreter_variables

    variables = interpreter_variables()
    return environment | {"env_vars": variables | environment.get("env_vars", {})} if variables else environment


def _await_writes_of_child() -> None:
    if _session is not None and _has_own_session() and _session.environments.may_use_other_hosts:
        vars(threading)["_shutdown"]()  # join the other threads first, as they may still submit tasks
        _shutdown_at_exit()


def _set_ray_semantics(value: object) -> None:
    from zmesh._runtime.program import ray_mode

    if not isinstance(value, bool | None):
        raise ConfigError(f"ray_semantics must be True, False or None; got {value!r}")
    ray_mode.set_semantics(value)


def _environment(runtime_env: Any) -> dict[str, Any]:
    from zmesh._options import environments

    return environments.check(runtime_env)


def _within_job(environment: dict[str, Any]) -> dict[str, Any]:
    """Return the runtime environment of the job that runs this program, overridden by that of `init`."""
    import json

    from zmesh._options import archives, environments

    job_environment = environments.check(json.loads(os.environ[JOB_CONFIG_VARIABLE]).get("runtime_env"))
    if "working_dir" in job_environment:
        excludes = job_environment.get("excludes", ())
        try:
            archives.files_of(job_environment["working_dir"], module=False, excludes=excludes)
        except ConfigError as error:  # the job itself has written or downloaded large files
            warn("jobs.large_directory", f"{error}. Only the program's modules are sent to other hosts")
            del job_environment["working_dir"]
            job_environment.pop("excludes", None)
    return job_environment | environment | environments.merge(job_environment, environment)


def _connect(
    arguments: dict[str, Any], settings: dict[str, Any], parent_node: str | None, directories: Sequence[str] | None
) -> "Session":
    """Connect to a running node, or start a private one with these settings."""
    hide_frames_at_prompt()
    address, namespace = arguments.get("address"), arguments.get("namespace")
    key_file, settings["spill_directory"] = map(
        init_settings.path_to_str, (arguments.get("key_file"), settings["spill_directory"])
    )
    paths = {"key_file": key_file, "spill_directory": settings["spill_directory"]}
    init_settings.check_strings(address=address, namespace=namespace, **paths)
    if arguments.get("local"):
        from zmesh._runtime.local.session import LocalSession

        return LocalSession(namespace, settings["num_cpus"] or os.cpu_count() or 1)
    from zmesh._runtime.connect import connect
    from zmesh._runtime.program import ray_mode

    if not settings["any_python"]:
        directories = connect.program_directories() if directories is None else directories
        settings["share"] = arguments.get("share"), directories, not ray_mode.is_standing_in()
    name = _or_default(address)
    if ray_mode.has_semantics() and not parent_node:
        from zmesh._runtime.connect import ray_addresses

        name = ray_addresses.resolve(name)
    log_to_driver = arguments.get("log_to_driver", True)
    return connect.connect(
        name, settings, key_file=key_file, log_to_driver=log_to_driver, namespace=namespace, parent_node=parent_node
    )


def _information() -> dict[str, Any]:
    return dict(require_running().information)


def started_at() -> str:
    """Return the file:line of the user code that started zmesh in this process, or "" in a task."""
    return _init_site if _has_own_session() else ""


def _has_own_session() -> bool:
    return _session is not None and _pid == os.getpid()


def auto_init() -> "Session":
    """Return this process's session, starting one with the default settings if necessary."""
    session = _session
    if session is not None and _pid == os.getpid():
        return session
    if session is None:
        worker_session = _worker_session()
        if worker_session is not None:
            return worker_session
    with contextlib.suppress(LocalProtocolError):  # another thread was faster
        init()
    assert _session is not None
    return _session


def _worker_session() -> "Session | None":
    """Return the session if this is a worker process, which is connected without calling `init`."""
    # The function is missing while another thread imports the module, which cannot happen in a worker.
    get_current = getattr(_session_module(), "get_current", None)
    return get_current() if get_current is not None else None


def _session_module() -> Any:
    """Return the module that holds the current session, or None if it is not imported, so no session exists."""
    return sys.modules.get("zmesh._runtime.session.session")


def shutdown(*, wait_for_processes: bool = True) -> None:
    """Stop this program's actors, tasks and private node, and disconnect from the mesh.

    Existing ObjectRefs become invalid. A second call does nothing. It is called automatically when the program exits,
    and blocks until these steps are complete:

    1. The program's actors get up to 5 s to finish their pending calls, also those that tasks and other actors have not
       waited for. Those with calls of the program left are killed. The others get 5 s to exit.
    2. Unfinished tasks are dropped. If the program never waited for some of them, a line on stderr gives their number
       and function, unless an exception or Ctrl-C is ending the program.
    3. Workers get up to 5 s to run `atexit` handlers and flush open files, and are then killed. Waiting for
       shared directories does not count towards this time or that of the actors, for up to five minutes.
    4. A private node is stopped, and is killed if it has not exited after 5 s.

    After Ctrl-C, actors get only 0.5 s for their calls. KeyboardInterrupt is then raised in running methods
    (CancelledError in `async` ones), and their `finally` blocks get 5 s. Methods that run in threads are killed rather
    than interrupted. A second Ctrl-C stops everything immediately. A program ended by Ctrl-C exits with SIGINT, so a
    shell loop that runs it stops too.

    Args:
        wait_for_processes: Ignored; `shutdown` always waits.

    Raises:
        MeshError: A worker has left a shared file incomplete as it exited, or zmesh has refused a file to a task whose
            result was never read. At the program's exit, this sets status 1.

    Example:
        >>> zmesh.shutdown()
    """
    del wait_for_processes
    global _session
    if _is_pinned:
        return
    with _lock:
        session, _session = _session, None
        if getattr(_session_module(), "inherited", None) is not None:  # a forked child detaches from its parent
            _session_module().set_current(None)
        if session is not None and _pid == os.getpid():
            try:
                session.shutdown()
            finally:
                _restore_hooks()


def _restore_hooks() -> None:
    """Restore the functions that connecting has replaced. See docs/internals/process-changes.md."""
    from zmesh._runtime.host import interrupts
    from zmesh._runtime.program import wrapped_functions

    wrapped_functions.restore()
    restore_exception_hook()
    interrupts.restore_handlers()


@contextlib.contextmanager
def keep() -> Iterator[None]:
    """Keep the session alive: inside this block, `init` and `shutdown` do nothing. Used by `zmesh.testing`."""
    global _is_pinned
    _is_pinned = True
    try:
        yield
    finally:
        _is_pinned = False


@atexit.register
def _shutdown_at_exit() -> None:
    mark_exiting()
    interrupted = False
    try:
        shutdown()
    except KeyboardInterrupt:  # Ctrl-C during `shutdown`, which then finished without waiting
        interrupted = True
    except MeshError as error:
        print(f"zmesh: {error}", file=sys.stderr)
        fail_at_exit()
    preserve_sigint_exit(interrupted)


def is_initialized() -> bool:
    """Return whether this process is connected to a mesh. Always True in a task.

    Example:
        >>> ref = zmesh.put(1)  # connects
        >>> zmesh.is_initialized()
        True
    """
    return _has_own_session() or _worker_session() is not None


def require_running() -> "Session":
    """Return this process's session without starting one.

    Raises:
        NotRunningError: zmesh is not running in this process.
    """
    session = _session if _has_own_session() else _worker_session()
    if session is None:
        raise NotRunningError("zmesh is not running in this process: call zmesh.init()")
    return session
