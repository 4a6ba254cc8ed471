"""Detached actors. They are created by a hidden owner actor, whose process outlives the driver.

    driver --make--> owner       at the first call, the owner leaves the driver's job and starts its own
                     owner --creation task--> the detached actor, created like any named actor

Restarts, names and deaths therefore work as for any other actor. The owner runs no user code: it only forwards the
packed class and arguments. It exits once its driver and all its actors have exited.

An actor dies with its owner, so the owner is started on the node where the actor is expected to run. An actor that may
restart on another node is called *durable*. zmesh/_detached/ replicates the creation request of such an actor
on several hosts, and passes the request to a new owner if the first owner is lost.
"""

import functools
import os
import threading
import time
import zlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from zmesh import _system
from zmesh._base.lazy import Injected
from zmesh._base.own_work import OWN
from zmesh._core.actors.last_state import MOVE
from zmesh._core.effects import Send, Warn
from zmesh._core.records import QUEUED, Actor, Creation, Entry, Handle, Inputs, Spec
from zmesh._core.scheduling.labels import amount_of
from zmesh._core.shapes import group_of, host_of, without_environment
from zmesh._options.limits import STREAMING, lasting_namespace
from zmesh._runtime.host import rundir
from zmesh._runtime.session import active
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.session.settings import Settings
from zmesh._runtime.values import serialization
from zmesh._runtime.values.errors import build_error
from zmesh._wire.constraints import NODE, OWNER_ENVIRONMENT, SPREAD, amounts_of, for_other_nodes
from zmesh._wire.ids import DETACHED_MARK, DURABLE_MARK, NodeID
from zmesh._wire.messages import PENDING, STORED, Shape
from zmesh._wire.messages.actors import NAME_FIND, Outlive
from zmesh._wire.specs import ActorPlan
from zmesh.exceptions import MeshError, SerializationError

if TYPE_CHECKING:
    from zmesh._runtime.session.interface import SessionInterface

NAME = "DetachedActors"  # the name of the hidden owner actor in errors and status reports
# Inline size limit for all of an actor's arguments together. Larger arguments are stored as separate objects.
ARGUMENTS_BYTES_MAX = 32 * 1024
# Size limit for the arguments and files in an actor's replicated creation request. Three hosts keep the request in
# memory.
ORDER_BYTES_MAX = 256 << 20
_JOBS_NAMESPACE = "_zmesh"  # its actors use the files of their hosts, not those of the program that started them
ALLOCATION_TIMEOUT_S = 5.0  # how long the owner actor waits for a new actor's resources to be allocated
ARGUMENTS_TIMEOUT_S = 5.0  # how long to wait for pending arguments, in order to check their size
HOSTS_QUERIED_MAX = 16  # the most hosts to query for free resources when placing a detached actor


def new_key(full_name: tuple[str, str], *, durable: bool) -> bytes:
    """Return the unique part of a detached actor's or group's ID: a type prefix, a hash of its name, random bytes."""
    return (DURABLE_MARK if durable else DETACHED_MARK) + name_hash(full_name) + os.urandom(4)


def name_hash(full_name: tuple[str, str]) -> bytes:
    """Return a one-byte hash of (namespace, name), which selects the hosts that replicate that name's records."""
    return bytes([zlib.crc32("\0".join(full_name).encode()) & 0xFF])


class ActorRequest(NamedTuple):
    """What an owner needs to create a detached actor.

    Attributes:
        spec: The arguments of `new_spec` for its creation task.
        modules: The `modules` of that task.
        args: The packed arguments of its constructor.
        ready_deps: Whether each argument that is a ref is ready.
        full_name: Its (namespace, name).
        description: Its packed description, for handles that are found by name.
        ordered: Whether its calls run in order.
        key: The unique part of its ID, or b"" if the owner chooses that.
        shapes: Its resource request and the fallbacks, without a preference for its first owner's node.
        home: The node of its creator.
        fits_now: Whether the owner's node was chosen because the actor's resources were free there.
        job_config: The settings of the program that created it. Only a replicated request has them.
    """

    spec: dict[str, Any]
    modules: Any
    args: Any
    ready_deps: list[bool]
    full_name: tuple[str, str]
    description: bytes
    ordered: bool
    key: bytes
    shapes: list[Shape]
    home: NodeID
    fits_now: bool
    job_config: dict[str, Any] | None = None


class GroupRequest(NamedTuple):
    """What a node needs to become the coordinator of a detached placement group."""

    group: bytes
    name: str
    strategy: str
    bundles: list[Shape]
    description: bytes


class RecordsInterface(Protocol):
    """The client for the replicated records of durable actors and groups. See zmesh/_detached/records.py."""

    def add_actor(self, actor_id: bytes, request: ActorRequest, deps: list[Any], held: list[Any]) -> None:
        """Replicate an actor of this node."""

    def add_group(self, request: GroupRequest) -> None:
        """Replicate a group of this node."""

    def find(self, instance_id: bytes, *, stop: bool = False) -> object:
        """Look up a record, optionally marking it as killed."""

    def current_id(self, actor_id: bytes, *, stop: bool) -> bytes:
        """Like `find`, but return the actor's ID under its current owner, or b"" if that is unknown."""

    def await_name(self, full_name: tuple[str, str]) -> bool:
        """If a live record has this (namespace, name), wait until the name is registered, and return True."""

    def locate_group(self, group: bytes) -> NodeID:
        """Wait until a group has a coordinator, and return that node, or b"" if it was removed or gets none."""

    def relocate(self, lost: Actor | bytes) -> None:
        """Look for an actor or group whose node is gone, and report the outcome to the core."""

    def fail_if_stranded(self, actor: Actor) -> None:
        """Fail this process's calls to an actor if no member can run it."""


def records_of(session: "SessionInterface") -> RecordsInterface:
    """Return a session's client for the replicated records.

    The records are held by actors, so the client is built on top of the runtime, and is injected rather than imported.
    """
    records: RecordsInterface = Injected.detached_records(session)
    return records


def suitable_hosts(shapes: Sequence[Shape], totals: Sequence[Shape]) -> tuple[list[NodeID], dict[str, float]]:
    """Find the first resource request that some host can satisfy.

    Return the hosts that can satisfy that request, and the requested resources.
    """
    for shape in map(without_environment, shapes):
        hosts = [
            host_of(total)
            for total in totals
            if total and all(amount_of(name, total) >= amount for name, amount in shape.items())
        ]
        if hosts:
            return hosts, amounts_of(shape)
    return [], {}


class Owner:
    """Creates and owns detached actors, in a dedicated process."""

    def __init__(self) -> None:
        # Workers are normally the OOM killer's first choice. Opt out, because killing this process would free little
        # memory and stop all of its detached actors.
        _system.set_oom_score(0)
        self._session = active.require()
        self._session.environments.forget_program()

    def keep_group(self, request: GroupRequest) -> None:
        """Replicate the record of a detached placement group that this node coordinates.

        The record is stored by other actors. If the driver started those actors itself, they would inherit its
        runtime_env, so the driver calls this method instead.
        """
        records_of(self._session).add_group(request)

    def make(self, request: ActorRequest, deps: list[ObjectRef[Any]], held: list[ObjectRef[Any]]) -> Any:
        """Create an actor, or find the one that already has its name. Blocks until the name is registered.

        Args:
            deps: the arguments that are refs.
            held: the refs that are nested in arguments or captured by the class.

        Returns:
            A tuple of the named actor's handle, its packed description, whether this call created the actor, and a
            list of warnings.
        """
        session = self._session
        core, actors = session.core, session.actors
        key, is_restart = request.key, request.job_config is not None
        _become_own_program(session, request.job_config)
        _, name = request.full_name
        ready = [ref for ref, is_ready in zip(deps, request.ready_deps, strict=True) if is_ready]
        self._copy_arguments(session, ready, name)
        from zmesh._options.environments import packages_in

        packages = [actors.claim(oid) for _, oid, *_ in packages_in(request.spec["options"])]
        held += [ObjectRef(package, session) for package in packages if package is not None]
        inputs = Inputs([ref._entry for ref in deps], [ref._entry for ref in held])
        with session.reactor.lock:
            spec = core.new_spec(core.me, num_returns=STREAMING, **request.spec)
            spec.modules = request.modules
            handle = core.submission.new_actor(
                spec, request.args, inputs, 0, name=spec.name, ordered=request.ordered, key=key
            )
        entry, description, created = actors.start_named(handle, request.full_name, request.description)
        if not created:
            return ObjectRef(entry, session), description, False, []
        with session.reactor.turn():
            core.actors.keep(handle)
        if len(ready) < len(deps):
            pending = [ref for ref in deps if ref not in ready]
            threading.Thread(target=self._copy_pending_arguments, args=(session, pending, name), daemon=True).start()
        ref: ObjectRef[Any] = ObjectRef(entry, session)
        warnings = []
        if key.startswith(DURABLE_MARK) and not is_restart:
            try:
                replicated = request._replace(job_config=for_other_nodes(session.environments.job_config))
                records_of(session).add_actor(ref.binary(), replicated, deps, held)
            except MeshError as error:
                warnings.append(f"the detached actor {name!r} cannot move to another node if its own stops: {error}")
        if request.fits_now:
            _await_allocation(handle.actor.creation)
        return ref, description, True, warnings

    @staticmethod
    def _copy_arguments(session: "SessionInterface", refs: list[ObjectRef[Any]], name: str) -> None:
        """Copy an actor's arguments to this host, in case the hosts that store them die.

        The copies are kept for as long as the actor may need them.
        """
        entries = [ref._entry for ref in refs]
        session.wait(entries, len(entries), None)
        session.values.localize(entries)
        with session.reactor.lock:
            failures = [
                failure for entry in entries if (failure := session.core.locations.adopt_copy(entry)) is not None
            ]
        for kind, text, attributes in failures:
            raise build_error((kind, f"the detached actor {name!r} cannot be created: {text}", attributes))

    def _copy_pending_arguments(self, session: "SessionInterface", refs: list[ObjectRef[Any]], name: str) -> None:
        """Copy the arguments whose tasks were still running when the actor was created. Runs in its own thread."""
        try:
            self._copy_arguments(session, refs, name)
        except MeshError as error:
            text = (
                f"an argument of the detached actor {name!r} cannot be copied to this host, so the actor cannot be "
                f"restarted if the host of the argument dies: {error}"
            )
            with session.reactor.turn():
                session.core.effects.append(Warn("detached.lost_arguments", text))


class Detached:
    """Creates detached actors for one process, through a hidden owner actor. Thread-safe."""

    def __init__(self, session: "SessionInterface") -> None:
        self._session = session
        self._lock = threading.Lock()
        self._owners: dict[NodeID, Handle] = {}
        # Detached actors and placement groups whose new node is being looked up. Guarded by the reactor's lock.
        self.relocating: set[Actor | bytes] = set()

    def relocate(self, lost: Actor | bytes) -> None:
        """Start looking up the new node of an actor or placement group. The caller must hold the reactor's lock."""
        if lost not in self.relocating:
            self.relocating.add(lost)
            threading.Thread(target=lambda: records_of(self._session).relocate(lost), daemon=True).start()

    def check_overdue(self, actor: Actor) -> None:
        """Start finding out whether any member can run an actor whose calls have waited for a long time."""
        threading.Thread(target=lambda: records_of(self._session).fail_if_stranded(actor), daemon=True).start()

    @functools.cached_property
    def is_in_mesh(self) -> bool:
        """Whether the cluster can have other hosts, as opposed to being a single node private to this driver."""
        information = self._session.information
        if "private" not in information and information.get("run_dir"):  # only a driver knows this from the start
            information = rundir.running(information["run_dir"]) or {}
        return bool(information.get("relay") or not information.get("private", True))

    def await_move(self, namespace: str, name: str) -> bool:
        """If the named actor or group is moving to another node, wait for the move to finish and return True."""
        # Skip internal namespaces: libraries poll for their per-host actors, and those lookups should not wait.
        is_internal = namespace.startswith("_") or namespace == "serve"
        is_own = lasting_namespace(namespace) != namespace  # it has no detached actors
        return (
            self.is_in_mesh and not (is_internal or is_own) and records_of(self._session).await_name((namespace, name))
        )

    def create(
        self,
        spec: Spec,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        called: tuple[str, str],
        description: bytes,
        *,
        ordered: bool,
        here: bool,
    ) -> tuple[Entry, bytes, bool]:
        """Like `Actors.create_named`, but take and return a packed description."""
        session = self._session
        namespace, actor_name = called
        attempts = 0
        while (holder := session.actors.ask_name(NAME_FIND, *called)) or self.await_move(*called):
            if holder and (existing := session.actors.claim(holder.id)) is not None:
                return existing, holder.description, False
            session.actors.await_name(actor_name, attempts)
            attempts += 1
        payload, inputs = session.actors.pack(spec, *self._put_large_arguments(args, kwargs), is_recorded=True)
        inputs = inputs or Inputs()
        shapes = [spec.shape, *spec.fallbacks]
        # `drain` is the policy for when the actor's node leaves the mesh. The libraries' own actors have none.
        drain = spec.options["actor"].get("drain") if self.is_in_mesh else None
        home = session.groups.persistent_node()
        node = self._owner_node(shapes, inputs, home, drain, namespace)
        # Try the owner actor's node first, so that only one node's failure can stop the actor. Fall back to other nodes
        # if that node lacks the resources.
        shape, *fallbacks = [shapes[0] | _constraint_for(node), *shapes] if here and node == home else shapes
        spec_fields = {
            name: getattr(spec, name) for name in ("name", "options", "digest", "blob", "max_retries", "priority")
        }
        if namespace == _JOBS_NAMESPACE:
            spec_fields["options"] = {name: value for name, value in spec.options.items() if name != "code"}
        else:
            spec_fields["options"] = spec.options | session.environments.options_for_detached(spec.options)
        request = ActorRequest(
            spec=spec_fields | {"shape": shape, "fallbacks": fallbacks},
            modules=spec.modules,
            args=payload,
            ready_deps=[entry.status != PENDING for entry in inputs.deps],
            full_name=called,
            description=description,
            ordered=ordered,
            key=new_key(called, durable=drain == MOVE) if drain else b"",
            shapes=shapes,
            home=home,
            fits_now=node != home and not (host_of(shape) or group_of(shape)),
        )
        refs_of = session.tasks.refs_of
        ref, holder_description, created, warnings = self.call(
            self.owner_on(node), "make", request, refs_of(inputs.deps), refs_of(inputs.held)
        )
        with session.reactor.turn():
            session.core.effects.extend(Warn("detached.cannot_move", text) for text in warnings)
            ref._entry.refs += 1
            session.core.actors.set_current_id(session.object_id(ref._entry))
        return ref._entry, holder_description, created

    def _owner_node(
        self, shapes: list[Shape], inputs: Inputs, home: NodeID, drain: str | None, namespace: str
    ) -> NodeID:
        """Return the node for the owner of a new actor. `home` is the default."""
        if not drain:
            return (host_of(shapes[0]) or home) if namespace.startswith("_") else home
        node = self._expected_host(shapes, home)
        if node != home and drain == MOVE and not self._can_record(inputs):
            # The actor cannot move without a replicated record. Start its owner on `home` rather than on the actor's
            # host, so that the owner survives that host and can restart the actor.
            return home
        return node

    def _can_record(self, inputs: Inputs) -> bool:
        """Return whether an actor's arguments are ready, and small enough to replicate its creation request."""
        if inputs.deps:
            self._session.wait(inputs.deps, len(inputs.deps), ARGUMENTS_TIMEOUT_S)
        if any(entry.status == PENDING for entry in inputs.deps):
            return False
        locations = [entry.value for entry in inputs.deps if entry.status == STORED]
        # Half of the size limit is reserved for the actor's files.
        return bool(sum(nbytes for _, nbytes, *_ in locations) <= ORDER_BYTES_MAX // 2)

    def _expected_host(self, shapes: list[Shape], default: NodeID) -> NodeID:
        """Predict which node will run an actor, so that its owner can start there. Return `default` if unknown."""
        session = self._session
        if group_of(shapes[0]):
            return session.groups.only_host(shapes[0]) or default
        hosts, needs = suitable_hosts(shapes, session.core.victim.totals)
        if default in hosts or SPREAD in shapes[0]:
            return default
        for host in hosts[:HOSTS_QUERIED_MAX]:
            try:
                status = session.status(2.0, host.hex(), brief=True)
            except MeshError:
                continue
            if not status["accepts_work"]:
                continue
            free = status["resources"]["available"]
            if host == host_of(shapes[0]) or all(free.get(name, 0) >= amount for name, amount in needs.items()):
                return host
        return default

    def call(self, owner: Handle, method: str, *args: Any) -> Any:
        """Call a method of the actor that owns detached actors, and return its result."""
        session = self._session
        settings = Settings({"method": method, OWN: True}, max_retries=-1)
        spec, _ = session.tasks.register(None, f"{NAME}.{method}", {}, 1, settings, method)
        reply = session.actors.call(owner, NAME, spec, args, {}, ordered=True, pending_max=0)
        return session.get([reply._entry], None)[0]

    def owner_on(self, node: NodeID) -> Handle:
        """Return this process's owner actor on a node. Start a new owner if there is no live one."""
        with self._lock:
            if node not in self._owners or self._owners[node].actor.failure is not None:
                self._owners[node] = self.new_owner(node)
            return self._owners[node]

    def new_owner(self, node: NodeID) -> Handle:
        """Start an actor that owns detached actors. The caller owns one reference to the returned handle."""
        # Workers are shared only between tasks with the same runtime environment. Naming an environment that no task
        # uses therefore gives the owner a fresh process, which has run none of the job's tasks.
        shape = _constraint_for(node) | {OWNER_ENVIRONMENT: 1}
        plan: ActorPlan = {"places": {"": 1}, "async": False, "lent": {}, "name": ""}
        settings = Settings({"max_calls": 1, OWN: True, "actor": plan}, max_retries=-1)
        spec, _ = self._session.tasks.register((Owner, None, None), NAME, shape, STREAMING, settings, (NAME, node))
        self._session.core.tasks.unhandled.hidden[NAME] = True  # its restart fails if its node has left
        handle: Handle = self._session.actors.create(spec, (), {}, lambda entry: entry, name=NAME, ordered=True)
        return handle

    def _put_large_arguments(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Put large arguments into the object store and pass refs instead, so that the call fits into one message."""
        limit = ARGUMENTS_BYTES_MAX // max(1, len(args) + len(kwargs))

        def inline_or_put(value: Any) -> Any:
            try:
                small = isinstance(value, ObjectRef) or serialization.pack(value, "an argument").nbytes <= limit
            except SerializationError:
                return value  # serializing the whole call will raise an error that names the argument
            return value if small else self._session.values.put(value)

        return tuple(map(inline_or_put, args)), {name: inline_or_put(value) for name, value in kwargs.items()}


def _constraint_for(node: NodeID) -> Shape:
    return {f"{NODE}{node.hex()}": 1}


def _become_own_program(session: "SessionInterface", restarted_config: dict[str, Any] | None) -> None:
    """Make an owner outlive its driver. `restarted_config` is the program's job config, if this is a restart."""
    core = session.core
    if session.job != core.me:
        session.join(core.me, None)
        with session.reactor.turn():
            core.effects.append(Send(core.node, Outlive(restarted_config or {})))
            core.tasks.unhandled.report_immediately()
    # When restarting, keep an actor pending even if no live node can run it, instead of failing it. The only suitable
    # host may be restarting too.
    if restarted_config is not None:
        core.unschedulable.stays_pending = core.groups.stays_pending = lambda: True


def _await_allocation(creation: Creation | None) -> None:
    """Wait until an actor's resources are allocated.

    Otherwise the driver could see them as free, and choose this host for its next detached actor too.
    """
    deadline = time.monotonic() + ALLOCATION_TIMEOUT_S
    while creation is not None and creation.state == QUEUED and time.monotonic() < deadline:
        time.sleep(0.01)
