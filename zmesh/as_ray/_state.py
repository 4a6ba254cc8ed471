"""Ray's state API and its private views of the cluster. Rows have Ray's keys in addition to those of zmesh."""

import contextlib
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

from zmesh._api import cluster, internal
from zmesh._api import functions as api
from zmesh._base.log import warn
from zmesh._base.validation import as_integer
from zmesh._options.limits import HEAD_RESOURCE
from zmesh._wire.ids import NODE_ID_BYTES
from zmesh._wire.messages import INLINE, STORED
from zmesh.util.placement_group import PlacementGroup, placement_group_table
from zmesh.util.state import Filters, _summarize_tasks
from zmesh.watch._filters import check_filters, passes
from zmesh.watch.watch import ROWS_MAX, Watch, check_state

_TASK_STATES = {"WAITING": "PENDING_ARGS_AVAIL", "QUEUED": "PENDING_NODE_ASSIGNMENT", "CANCELLED": "FAILED"}
_ERROR_TYPES = {  # {zmesh's exception: Ray's name for the cause}
    "": None,
    "ActorDiedError": "ACTOR_DIED",
    "ActorPlacementGroupRemovedError": "ACTOR_PLACEMENT_GROUP_REMOVED",
    "ActorUnavailableError": "ACTOR_UNAVAILABLE",
    "NodeDiedError": "NODE_DIED",
    "ObjectLostError": "OBJECT_LOST",
    "OutOfMemoryError": "OUT_OF_MEMORY",
    "OwnerDiedError": "OWNER_DIED",
    "RuntimeEnvError": "RUNTIME_ENV_SETUP_FAILED",
    "TaskCancelledError": "TASK_CANCELLED",
    "TaskPlacementGroupRemovedError": "TASK_PLACEMENT_GROUP_REMOVED",
    "TaskTimeoutError": "WORKER_DIED",
    "TaskUnschedulableError": "TASK_UNSCHEDULABLE_ERROR",
    "WorkerDiedError": "WORKER_DIED",
}
_ALIASES = {  # {zmesh's key: Ray's}
    "attempt": "attempt_number",
    "error": "error_message",
    "function": "func_or_class_name",
    "job": "job_id",
    "node": "node_id",
    "parent_id": "parent_task_id",
    "restarts": "num_restarts",
    "size": "object_size",
}


class Row(dict[str, Any]):
    """A row whose keys are also attributes."""

    def __getattr__(self, name: str) -> Any:
        if name not in self:
            raise AttributeError(f"zmesh does not record {name!r}; this row has {', '.join(self)}")
        return self[name]

    def asdict(self) -> dict[str, Any]:
        """Return the row as a plain dict."""
        return {key: str(value) if isinstance(value, _Term) else value for key, value in self.items()}


class _Term(str):
    """Ray's term for a state or error. It also equals zmesh's term."""

    own: str

    def __eq__(self, other: object) -> bool:
        return str.__eq__(self, other) is True or self.own == other

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = str.__hash__

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        return str, (str(self),)


def _term(of_ray: str | None, own: str) -> str | None:
    if of_ray is None or of_ray == own:
        return of_ray
    if yaml := sys.modules.get("yaml"):  # unlike json and pickle, it does not treat a subclass as a string
        for representer in (yaml.representer.SafeRepresenter, yaml.representer.Representer):
            representer.add_representer(_Term, lambda dumper, term: dumper.represent_str(str(term)))
    term = _Term(of_ray)
    term.own = own
    return term


def _row(fields: Any, **more: Any) -> Row:
    aliases = {_ALIASES[key]: None if value == "" else value for key, value in fields.items() if key in _ALIASES}
    return Row(fields | aliases | more)


@contextlib.contextmanager
def _watch(address: str | None) -> Iterator[Watch]:
    """Observe a mesh. As in Ray, this leaves the program free to call `init` later."""
    is_own = api.is_initialized() and address in (None, "auto")
    with contextlib.closing(Watch(None if is_own else internal.find_ray_node(address))) as watch:
        yield watch


def _nodes(watch: Watch) -> list[Row]:
    members = cluster.members_of(watch._observer.status())
    totals = cluster.resources_per_node(members)
    return [
        _row(
            member,
            state=_term("ALIVE" if member["node"] in totals else "DEAD", member["state"]),
            node_ip=cluster.host_of(member["address"]),
            node_name=member["name"],
            is_head_node=HEAD_RESOURCE in totals.get(member["node"], ()),
            resources_total=totals.get(member["node"], member["total"]),
        )
        for member in members
    ]


def _task(task: Any) -> Row:
    kind = "ACTOR_TASK" if task["actor_id"] else "NORMAL_TASK"
    times = {"creation_time_ms": "submitted_s", "start_time_ms": "started_s", "end_time_ms": "ended_s"}
    in_ms = {name: task[key] and int(task[key] * 1000) for name, key in times.items()}
    exception = "TaskCancelledError" if task["state"] == "CANCELLED" else task["error_type"]
    cause = _ERROR_TYPES.get(exception, "TASK_EXECUTION_EXCEPTION")
    if task["actor_id"] and cause == "WORKER_DIED":
        cause = "ACTOR_DIED"
    cause = _term(cause, task["error_type"] or exception)
    state = _term(_TASK_STATES.get(task["state"], task["state"]), task["state"])
    return _row(task, state=state, error_type=cause, exception=exception, type=kind, worker_pid=task["pid"], **in_ms)


def _job(job: Any) -> Row:
    is_driver = job["started_s"] == job["submitted_s"]  # a submitted job starts later
    times = {"start_time": job["submitted_s"], "end_time": job["ended_s"]}
    return _row(
        job,
        job_id=job["id"],
        submission_id=None if is_driver else job["id"],
        type="DRIVER" if is_driver else "SUBMISSION",
        status=job["state"],
        entrypoint=job["command"],
        message=job["why"] or None,
        driver_exit_code=job["exit_code"],
        driver_node_id=job["node"] or None,
        **{key: seconds and int(seconds * 1000) for key, seconds in times.items()},
    )


def _actors(watch: Watch) -> list[Row]:
    return [_row(actor, ray_namespace=actor["namespace"]) for actor in watch.actors(limit=ROWS_MAX)["rows"]]


def _tasks(watch: Watch) -> list[Row]:
    return [_task(task) for task in watch.tasks(limit=ROWS_MAX)["rows"]]


_ROWS: dict[str, Callable[[Watch], list[Row]]] = {
    "actors": _actors,
    "jobs": lambda watch: [*map(_job, watch.jobs()["rows"])],
    "nodes": _nodes,
    "objects": lambda watch: [*map(_row, watch._observer.objects())],
    "placement_groups": lambda watch: [*map(_row, watch.groups())],
    "tasks": _tasks,
    "workers": lambda watch: [
        _row(worker, is_alive=True, worker_type="WORKER") for worker in watch.workers(limit=ROWS_MAX)["rows"]
    ],
}


def _task_filter(key: str, value: Any) -> tuple[str, Any]:
    """Return the key and value to compare. A filter may name a state or an error in the terms of Ray or of zmesh."""
    if key == "state":
        state = check_state(value)
        return ("error_type", "TASK_CANCELLED") if state == "CANCELLED" else (key, _TASK_STATES.get(state, state))
    if key == "error_type" and str(value).upper() not in ("TASK_EXECUTION_EXCEPTION", *_ERROR_TYPES.values()):
        return "exception", value
    return key, value


def _lister(kind: str) -> Callable[..., list[Row]]:
    def list_rows(
        filters: Filters = None,
        limit: int = 100,
        *,
        address: str | None = None,
        timeout: float = 30,
        detail: bool = False,
        raise_on_missing_output: bool = True,
    ) -> list[Row]:
        """Return the rows that match all filters. They always have all their keys."""
        if isinstance(filters, str):  # Ray's first parameter
            address, filters = filters, None
        limit = as_integer("limit", limit, 1, sys.maxsize)
        with _watch(address) as watch:
            rows = _ROWS[kind](watch)
        if rows:
            for key, relation, value in check_filters(filters, rows[0], translate=False):
                name, wanted = _task_filter(key, value) if kind == "tasks" else (key, value)
                rows = [
                    row
                    for row in rows
                    if passes({key: "" if row[name] is None else row[name]}, [(key, relation, wanted)])
                ]
        if len(rows) > limit:
            warn("as_ray.truncated_list", f"listing {limit} of {len(rows)} {kind}: raise the limit for more", key=kind)
        return rows[:limit]

    return list_rows


def _getter(kind: str) -> Callable[..., Row | None]:
    def get_row(id: str, address: str | None = None, timeout: float = 30) -> Row | None:  # noqa: A002  # Ray's name
        """Return the row with an ID, or None."""
        with _watch(address) as watch:
            if kind == "task":
                return _task(task) if (task := watch.task(id)) else None
            return next((row for row in _ROWS[f"{kind}s"](watch) if row[f"{kind}_id"] == id), None)

    return get_row


list_actors, list_jobs, list_nodes = map(_lister, ("actors", "jobs", "nodes"))
list_objects, list_placement_groups = map(_lister, ("objects", "placement_groups"))
list_tasks, list_workers = map(_lister, ("tasks", "workers"))
get_actor, get_node, get_placement_group, get_task = map(_getter, ("actor", "node", "placement_group", "task"))


def summarize_tasks(
    address: str | None = None, timeout: float = 30, raise_on_missing_output: bool = True
) -> dict[str, Any]:
    """Return the number of tasks of each function in each of Ray's states."""
    with _watch(address) as watch:
        summary = _summarize_tasks(watch)
    for function in summary["cluster"]["summary"].values():
        counts: Counter[str] = Counter()
        for state, count in function["state_counts"].items():
            counts[_TASK_STATES.get(state, state)] += count
        function["state_counts"] = dict(counts)
    return summary


def total_resources_per_node() -> dict[str, dict[str, float]]:
    """Return {node ID: resources} of the live nodes."""
    return cluster.resources_per_node()


def available_resources_per_node() -> dict[str, dict[str, float]]:
    """Return {node ID: free resources} of the live nodes."""
    return cluster.resources_per_node(available=True)


def _group_table(placement_group_id: bytes | None = None) -> dict[str, Any]:
    return placement_group_table(None if placement_group_id is None else PlacementGroup(placement_group_id, []))


GLOBAL_STATE = SimpleNamespace(
    _available_resources_per_node=available_resources_per_node,
    available_resources_per_node=available_resources_per_node,
    total_resources_per_node=total_resources_per_node,
    placement_group_table=_group_table,
)


def actors(
    actor_id: str | None = None, job_id: str | None = None, actor_state_name: str | None = None
) -> dict[str, Any]:
    """Return the legacy record of an actor, or {} if it is unknown. Without an ID, return {ID: record}."""
    keys = {"ActorID": "actor_id", "ActorClassName": "class_name", "JobID": "job", "Name": "name", "Pid": "pid"}
    keys |= {"NumRestarts": "restarts", "State": "state"}
    records = {
        row.actor_id: {legacy: row[key] for legacy, key in keys.items()} | {"Address": {"NodeID": row.node}}
        for row in list_actors(limit=ROWS_MAX)
        if job_id in (None, row.job) and actor_state_name in (None, row.state)
    }
    return records if actor_id is None else records.get(actor_id, {})


def object_locations(obj_refs: list[Any], timeout_ms: int = -1) -> dict[Any, dict[str, Any]]:
    """Return the size and the node of each object, as far as this process knows them. Copies are not listed."""
    locations: dict[Any, dict[str, Any]] = {}
    for ref in obj_refs:
        with ref._session.reactor.lock:
            status, value = ref._entry.status, ref._entry.value
        if status == STORED:
            _, size, holder, *_ = value
            locations[ref] = {"node_ids": [holder[:NODE_ID_BYTES].hex()], "object_size": size}
        else:
            locations[ref] = {"node_ids": [], "object_size": len(value) if status == INLINE else None}
    return locations


def memory_summary(address: str | None = None, *args: Any, stats_only: bool = False, **options: Any) -> str:
    """Return a text about the objects in the mesh. Its format is not Ray's."""
    objects = list_objects(address=address, limit=ROWS_MAX)
    lines = [] if stats_only else [f"{row.object_id} {row.size:,} bytes {row.state} {row.made_at}" for row in objects]
    return "\n".join([*lines, f"{len(objects):,} objects, {sum(row.size for row in objects):,} bytes"])
