"""What stands behind the private and legacy names of Ray Core in `_table`."""

import importlib
import inspect
import logging
import operator
import os
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import FunctionType, SimpleNamespace
from typing import Any

from zmesh._api import cluster
from zmesh._api import functions as api
from zmesh._base.ray_variants import native
from zmesh._runtime.program.ray_mode import STAND_IN
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.values.serialization import current_pickle
from zmesh.exceptions import ConfigError, ObjectLostError

# Libraries compare it with the range that they support. The name of the metadata directory is its only source.
_METADATA = next(name for name in os.listdir(STAND_IN) if name.endswith(".dist-info"))
VERSION = os.environ.get("ZMESH_RAY_VERSION") or _METADATA.removeprefix("ray-").removesuffix(".dist-info")
SCRIPT_MODE, WORKER_MODE, LOCAL_MODE = 0, 1, 2
EMPTY = ""
NONE = None
NOTHING = ()
TRUE = True
LOGGER = logging.getLogger("ray")
CLIENT = SimpleNamespace(is_connected=lambda: False)

_RENAMED_SETTINGS = {"_memory": "memory", "local_mode": "local", "object_spilling_directory": "spill_directory"}
# These configure processes that zmesh does not have, as do all other settings that start with an underscore.
_IGNORED_SETTINGS = (
    "cgroup_path",
    "dashboard_host",
    "dashboard_port",
    "enable_resource_isolation",
    "include_dashboard",
    "logging_config",
    "logging_format",
    "storage",
    "system_reserved_cpu",
    "system_reserved_memory",
)


class ObjectFetchTimedOutError(ObjectLostError):
    """Never raised: zmesh raises its base class."""


class ObjectFreedError(ObjectLostError):
    """Never raised: an object is freed only with its last ref."""


@dataclass(kw_only=True)
class JobConfig:
    """The settings of a program, for `init(job_config=...)`. The metadata is not used."""

    runtime_env: Mapping[str, Any] | None = None
    ray_namespace: str | None = None
    metadata: Mapping[str, str] | None = None
    default_actor_lifetime: str = "non_detached"

    def __post_init__(self) -> None:
        if self.default_actor_lifetime != "non_detached":
            raise ConfigError('zmesh has no default_actor_lifetime: give each actor the option lifetime="detached"')

    @classmethod
    def from_json(cls, job_config_json: Mapping[str, Any]) -> "JobConfig":
        """Create a config from a dict of its settings."""
        return cls(**job_config_json)

    def set_metadata(self, key: str, value: str) -> None:
        """Add an entry to the metadata."""
        self.metadata = {**(self.metadata or {}), key: value}


def init(address: str | None = None, *, job_config: JobConfig | None = None, **settings: Any) -> api.Context:
    """Call `zmesh.init` without the settings that have no meaning in zmesh: users cannot edit a library's call."""
    given = {_RENAMED_SETTINGS.get(name, name): value for name, value in settings.items() if value is not None}
    if job_config is not None:
        given = {"runtime_env": job_config.runtime_env, "namespace": job_config.ray_namespace} | given
    kept = {name: value for name, value in given.items() if not name.startswith("_") and name not in _IGNORED_SETTINGS}
    context = api.init(address or None, **kept)
    context.address_info |= {"node_id": context["node"], "node_ip_address": node_ip_address(), "webui_url": None}
    context.address_info |= dict.fromkeys(("address", "gcs_address"), cluster_address())
    return context


def cluster_address(context: object = None) -> str:
    """Return an address with which `init` in another process connects to this mesh: HOST:PORT, or a node's name."""
    information = api.require_running().information
    if "address" in information:
        return str(information["address"])
    address: str = (cluster.started_head() or cluster._members()[0])["address"]
    return os.path.basename(information.get("run_dir", "local")) if address.endswith(":0") else address


GCS_ADDRESS = property(cluster_address)
PLAIN_CLASS = property(operator.attrgetter("_cls"))


def actor_class_attribute(actor_class: Any, name: str) -> Any:
    """Return an attribute of the class behind an actor class. In Ray, the actor class inherits it."""
    if name.startswith("__") or "_cls" not in vars(actor_class):
        raise AttributeError(f"actor class {vars(actor_class).get('__name__')} has no attribute {name!r}")
    found = getattr(actor_class._cls, name)
    # Pickle sends a function by name if it finds it here. The worker would then import the module, and lack the values
    # that the program has given to its globals.
    is_method = isinstance(inspect.getattr_static(actor_class._cls, name, None), FunctionType)
    if is_method and current_pickle() is not None and _is_sent_by_value(actor_class):
        raise AttributeError(f"actor class {actor_class.__name__} has no attribute {name!r} while it is pickled")
    return found


def _is_sent_by_value(actor_class: Any) -> bool:
    """Return whether the methods can be pickled with their globals, as Ray does. Otherwise workers import them."""
    from zmesh._runtime.values.by_value import failure_of

    own = vars(actor_class)
    if "_is_sent_by_value" not in own:
        own["_is_sent_by_value"] = True  # for the attempt itself
        own["_is_sent_by_value"] = actor_class.__module__ == "__main__" or failure_of(actor_class._cls) is None
    return bool(own["_is_sent_by_value"])


def actor_class_names(actor_class: Any) -> set[str]:
    """Return the attributes of an actor class, including those of `actor_class_attribute`."""
    return {*object.__dir__(actor_class), *(name for name in dir(actor_class._cls) if not name.startswith("__"))}


def disconnect(context: api.Context) -> None:
    """Disconnect, as leaving the context does."""
    api.shutdown()


def nodes() -> list[dict[str, Any]]:
    """Return `zmesh.nodes()` with the legacy key `alive`, and the name or else the address of each node's host."""
    found = cluster.nodes()
    hosts = {found[0]["NodeManagerAddress"]: socket.gethostname()}
    for node in found:
        address = node["NodeManagerAddress"]
        node |= {"alive": node["Alive"], "NodeManagerHostname": hosts.get(address, address)}
    return found


def node_ip_address(address: str | None = None) -> str:
    """Return the address of this process's node, without starting one."""
    return str(cluster.nodes()[0]["NodeManagerAddress"]) if api.is_initialized() else "127.0.0.1"


class Worker:
    """This process, as libraries inspect it."""

    @property
    def connected(self) -> bool:
        """Whether it is connected to a mesh."""
        return api.is_initialized()

    @property
    def gcs_client(self) -> SimpleNamespace:
        """An object with the `address` of the mesh."""
        return SimpleNamespace(address=cluster_address())

    @property
    def mode(self) -> int | None:
        """Whether it is a driver or a worker; None before `init`."""
        if not api.is_initialized():
            return None
        return SCRIPT_MODE if getattr(api.require_running(), "worker", None) is None else WORKER_MODE


WORKER = Worker()


class ID(str):
    """An ID as zmesh gives it, in hexadecimal, with the methods of Ray's ID classes."""

    def hex(self) -> str:
        """Return the hexadecimal digits."""
        return str(self)

    def binary(self) -> bytes:
        """Return the bytes."""
        return bytes.fromhex(self)


def _returning_id(method: Callable[[Any], str | None]) -> Callable[[Any], ID | None]:
    return lambda owner: None if (found := method(owner)) is None else ID(found)


ref_job_id, ref_task_id = _returning_id(native(ObjectRef.job_id)), _returning_id(native(ObjectRef.task_id))
ACTOR_ID, JOB_ID, NODE_ID, TASK_ID = (
    property(_returning_id(operator.methodcaller(f"get_{kind}_id"))) for kind in ("actor", "job", "node", "task")
)


def context_ids(context: Any) -> dict[str, Any]:
    """Return the IDs of a RuntimeContext that are set, and its namespace."""
    values = {name: getattr(context, name) for name in ("actor_id", "job_id", "namespace", "node_id", "task_id")}
    return {name: value for name, value in values.items() if value is not None}


def task_function_name(context: Any) -> str | None:
    """Return the module and name of the current task's function or method, or None in a driver."""
    worker, running = context._worker(), context._running()
    if running is None:
        return None
    if (method := running.spec.options.get("method")) is not None:
        cls = type(worker.actor.instance)
        return f"{cls.__module__}.{cls.__name__}.{method}"
    loaded = worker._functions.of(running.spec).function
    if worker.actor is not None:
        return f"{loaded[0].__module__}.{loaded[0].__name__}.__init__"
    return f"{loaded.__module__}.{loaded.__name__}"


def session_name(context: Any) -> str:
    """Return a name that all processes of this program share. Ray's is shared by the programs of a cluster."""
    return f"session_{context.get_job_id()}"


def on_completed(ref: ObjectRef[Any], callback: Callable[[Any], None]) -> None:
    """Call a function with the value or error of a ref once it is ready."""

    def done(future: Any) -> None:
        error = future.exception()
        callback(future.result() if error is None else error)

    ref.future().add_done_callback(done)


def remote_with_options(
    target: Any, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
) -> Any:
    """Call a remote function or method, or create an actor, with options given beside the arguments."""
    return (target.options(**options) if options else target).remote(*(args or ()), **(kwargs or {}))


class SilentProgressBar:
    """A progress bar with the interface of tqdm that displays nothing."""

    def __init__(self, iterable: Iterable[Any] = (), desc: str = "", total: int | None = None, **others: Any) -> None:
        self.iterable, self.desc, self.total = iterable, desc, total

    def __iter__(self) -> Iterator[Any]:
        return iter(self.iterable)

    def update(self, *args: Any, **kwargs: Any) -> None:
        """Do nothing."""

    close = refresh = set_description = update


def progress_bar(iterable: Iterable[Any] | None = None, *args: Any, flush_interval_s: Any = None, **kwargs: Any) -> Any:
    """Return a tqdm progress bar, or a silent one if tqdm is not installed."""
    try:
        from tqdm import tqdm
    except ImportError:
        return SilentProgressBar(() if iterable is None else iterable, *args, **kwargs)
    return tqdm(iterable, *args, **kwargs)


def enable_dask_on_ray(shuffle: str = "tasks", use_shuffle_optimization: bool = True) -> Any:
    """Make zmesh Dask's scheduler. As a context manager, the result restores the previous one."""
    import dask

    from zmesh.util.dask import get

    return dask.config.set({"scheduler": get, "dataframe.shuffle.method": shuffle})


def disable_dask_on_ray() -> Any:
    """Restore Dask's default scheduler."""
    import dask

    return dask.config.set({"scheduler": None, "dataframe.shuffle.method": None})


def do_nothing(*args: Any, **kwargs: Any) -> None:
    """Do nothing."""


def annotation(*args: Any, **kwargs: Any) -> Any:
    """Decorate without effect, with or without arguments."""
    return args[0] if args else annotation


_logged: set[str] = set()


def log_once(key: str) -> bool:
    """Return True the first time that it is called with a key."""
    is_new = key not in _logged
    _logged.add(key)
    return is_new


def check_import(user: Any, *, module: str, package: str) -> None:
    """Raise ImportError unless a module that `user` needs is installed."""
    try:
        importlib.import_module(module)
    except ImportError as error:
        raise ImportError(f"{type(user).__name__} requires {module}: pip install {package}") from error


def call_with_retry(
    f: Callable[[], Any],
    description: str = "",
    *,
    match: Sequence[str] | None = None,
    max_attempts: int = 10,
    max_backoff_s: float = 32,
) -> Any:
    """Call a function again after errors whose text contains one of `match`, or after any error if that is None."""
    for attempt in range(1, max_attempts):
        try:
            return f()
        except Exception as error:
            if match is not None and not any(text in str(error) for text in match):
                raise
            time.sleep(min(2**attempt, max_backoff_s))
    return f()
