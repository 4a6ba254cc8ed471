"""zmesh: a brokerless compute mesh. `@zmesh.remote` turns functions into tasks that run in parallel.

Unless stated otherwise, times are in seconds, sizes are in bytes, and every function may be called from any thread,
both in tasks and in the *driver*, the program that submits them.

The public names by topic. Each is imported on first use, so `import zmesh` takes only a few milliseconds::

    start and stop   init, shutdown, is_initialized
    tasks            remote, map, map_unordered, cancel, explain, Executor
    actors           remote, method, kill, get_actor; actor.exit_actor, util.list_named_actors
    objects          put, get, wait, as_completed, progress, ObjectRef, ObjectRefGenerator
    monitoring       dashboard, timeline, status, nodes, cluster_resources, available_resources, get_runtime_context,
                     get_gpu_ids
    errors           exceptions
    datasets         data.range, data.read_parquet, data.Dataset
    tuning           tune.minimize, tune.Tuner
    training         train.DataParallelTrainer, train.torch.TorchTrainer
    serving          serve.run, serve.deployment, serve.batch
    jobs             job_submission.JobSubmissionClient
    tests            testing.mesh
    Ray programs     as_ray.enable
    version          __version__
"""

import sys
from typing import TYPE_CHECKING, Any

from zmesh._base import start as _start  # noqa: F401
from zmesh._base.lazy import Injected, lazy_exports
from zmesh._version import __version__

if TYPE_CHECKING:  # for type checkers and editors; at run time each name is imported when it is first used
    from zmesh import actor as actor
    from zmesh import air as air
    from zmesh import as_ray as as_ray
    from zmesh import cloudpickle as cloudpickle
    from zmesh import cluster_utils as cluster_utils
    from zmesh import dag as dag
    from zmesh import data as data
    from zmesh import exceptions as exceptions
    from zmesh import job_submission as job_submission
    from zmesh import lifecycle as lifecycle
    from zmesh import rl as rl
    from zmesh import runtime_env as runtime_env
    from zmesh import serve as serve
    from zmesh import testing as testing
    from zmesh import train as train
    from zmesh import tune as tune
    from zmesh import util as util
    from zmesh._api.cluster import available_resources as available_resources
    from zmesh._api.cluster import cluster_resources as cluster_resources
    from zmesh._api.cluster import nodes as nodes
    from zmesh._api.cluster import status as status
    from zmesh._api.completion import as_completed as as_completed
    from zmesh._api.connection import init as init
    from zmesh._api.connection import is_initialized as is_initialized
    from zmesh._api.connection import shutdown as shutdown
    from zmesh._api.objects import cancel as cancel
    from zmesh._api.objects import explain as explain
    from zmesh._api.objects import get as get
    from zmesh._api.objects import put as put
    from zmesh._api.objects import wait as wait
    from zmesh._dashboard.process import dashboard as dashboard
    from zmesh._parallel.executor import Executor as Executor
    from zmesh._parallel.parallel_map import map as map  # noqa: A004
    from zmesh._parallel.parallel_map import map_unordered as map_unordered
    from zmesh._parallel.progress_bar import progress as progress
    from zmesh._runtime.session.object_ref import ObjectRef as ObjectRef
    from zmesh._runtime.session.object_ref import ObjectRefGenerator as ObjectRefGenerator
    from zmesh.actor import ActorClass as ActorClass
    from zmesh.actor import ActorHandle as ActorHandle
    from zmesh.actor import get_actor as get_actor
    from zmesh.actor import kill as kill
    from zmesh.actor import method as method
    from zmesh.remote_function import remote as remote
    from zmesh.runtime_context import get_gpu_ids as get_gpu_ids
    from zmesh.runtime_context import get_runtime_context as get_runtime_context
    from zmesh.watch import timeline as timeline

_EXPORTS = {
    "zmesh._api.cluster": ("available_resources", "cluster_resources", "nodes", "status"),
    "zmesh._api.completion": ("as_completed",),
    "zmesh._api.connection": ("init", "is_initialized", "shutdown"),
    "zmesh._api.objects": ("cancel", "explain", "get", "put", "wait"),
    "zmesh._dashboard.process": ("dashboard",),
    "zmesh._parallel.executor": ("Executor",),
    "zmesh._parallel.parallel_map": ("map", "map_unordered"),
    "zmesh._parallel.progress_bar": ("progress",),
    "zmesh._runtime.session.object_ref": ("ObjectRef", "ObjectRefGenerator"),
    "zmesh.actor": ("ActorClass", "ActorHandle", "get_actor", "kill", "method"),
    "zmesh.remote_function": ("remote",),
    "zmesh.runtime_context": ("get_gpu_ids", "get_runtime_context"),
    "zmesh.watch": ("timeline",),
}
_MODULES = (
    "actor",
    "air",
    "as_ray",
    "cloudpickle",
    "cluster_utils",
    "dag",
    "data",
    "exceptions",
    "job_submission",
    "lifecycle",
    "rl",
    "runtime_env",
    "serve",
    "testing",
    "train",
    "tune",
    "util",
)
_ALTERNATIVES = {  # what to use instead of a name that Ray has and zmesh does not
    "LoggingConfig": "configure the logger named zmesh",
    "autoscaler": "start and stop nodes with `zmesh up` and `zmesh down`",
    "client": "use zmesh.init('HOST:PORT')",
    "cpp_function": "zmesh supports only Python",
    "java_actor_class": "zmesh supports only Python",
    "java_function": "zmesh supports only Python",
    "workflow": "pass ObjectRefs from task to task, and cache results across runs with @zmesh.remote(memo=FOLDER)",
    "rllib": "zmesh.rl provides a subset of it",
}

__all__ = ["__version__", *_MODULES, *sorted(name for names in _EXPORTS.values() for name in names)]

if not TYPE_CHECKING:  # with a __getattr__, type checkers would accept any name
    __getattr__, __dir__ = lazy_exports(__name__, _EXPORTS, _MODULES, advice=_ALTERNATIVES.get)


def _detached_records(session: Any) -> Any:
    from zmesh._detached.records import Records

    return Records(session)


Injected.detached_records = _detached_records

if sys.platform == "win32":  # from here on, the first use raises an error that points to WSL 2
    from zmesh import _system  # noqa: F401
