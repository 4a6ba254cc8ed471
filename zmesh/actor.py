"""`@zmesh.remote` on a class: `.remote()` makes an actor, a worker with state; its methods run there, one by one."""

import functools
import inspect
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any, Concatenate, Generic, NoReturn, ParamSpec, TypeVar, overload

from zmesh._dataclass import dataclass
from zmesh._tracebacks import SHOWN, shorten, shortened
from zmesh.exceptions import (
    ActorAlreadyExistsError,
    ActorNotFoundError,
    ArgumentError,
    ConfigError,
    LocalProtocolError,
)
from zmesh.object_ref import ActorExit, ObjectRef
from zmesh.options import actors as actor_options
from zmesh.options import arguments as signatures
from zmesh.options import tasks as opts
from zmesh.options.actors import ASYNC_CONCURRENCY, ActorOptions, MethodOptions
from zmesh.options.arguments import Takes
from zmesh.options.limits import STREAMING, is_text
from zmesh.wire.constraints import ENVIRONMENT, UNIT

if TYPE_CHECKING:
    from collections.abc import Callable

    from zmesh.core.records import Entry
    from zmesh.face_types import Method
    from zmesh.runtime.session.session import Session

P = ParamSpec("P")
T = TypeVar("T")
C = TypeVar("C")
Self = TypeVar("Self")
# For type checkers: a handle of an actor of that class, which knows its methods if they have `@zmesh.method`.
ActorProxy = Annotated[T, "actor"]

_MARK = "__zmesh_method__"  # what `method` leaves on a function
# Methods every actor has; Ray's names mean the same.
_BUILT_IN = ("__zmesh_ready__", "__zmesh_call__", "__zmesh_terminate__")
_ALIASES = {name.replace("zmesh", "ray"): name for name in _BUILT_IN}


@dataclass(slots=True, frozen=True)
class Description:
    """What a handle needs to know of its actor to call it. It travels with each handle.

    Attributes:
        name: name of the class.
        methods: {name: (options, whether it is a generator, the arguments it takes)}.
        ordered: whether the actor runs one call at a time.
        max_task_retries, max_pending_calls: as in the options of the actor.
        groups: names of its concurrency groups.
    """

    name: str
    methods: dict[str, tuple[MethodOptions, bool, Takes]]
    ordered: bool
    max_task_retries: int
    max_pending_calls: int
    groups: tuple[str, ...]


@overload
def method(function: "Callable[Concatenate[Self, P], T]", /) -> "Method[P, T]": ...
@overload
def method(**given: Any) -> "Callable[[Callable[Concatenate[Self, P], T]], Method[P, T]]": ...
def method(*args: Any, **given: Any) -> Any:
    """Set options of a method of an actor class; see zmesh.options.actors.MethodOptions.

    Raises:
        ConfigError: an option is unknown or has an invalid value; the text names the valid ones.
        TypeError: an option was given without its name.

    Example:
        >>> @zmesh.remote
        ... class Divider:
        ...     @zmesh.method(num_returns=2)
        ...     def divide(self, a, b):
        ...         return divmod(a, b)
        >>> zmesh.get(Divider.remote().divide.remote(17, 5))
        [3, 2]
    """
    if args:
        if given or len(args) > 1 or not callable(args[0]):
            raise TypeError("@zmesh.method takes keyword options only, e.g. @zmesh.method(num_returns=2)")
        return args[0]
    options = actor_options.parse_method(given)

    def mark(function: Any) -> Any:
        setattr(function, _MARK, options)
        return function

    return mark


class ActorClass(Generic[C]):
    """A class whose instances are actors. Any thread.

    Example:
        >>> @zmesh.remote
        ... class Counter:
        ...     def __init__(self):
        ...         self.count = 0
        ...     def add(self, n):
        ...         self.count += n
        ...         return self.count
        >>> counter = Counter.remote()
        >>> zmesh.get([counter.add.remote(1), counter.add.remote(2)])
        [1, 3]
    """

    def __init__(
        self, cls: type[C], options: ActorOptions, described: "tuple[bool, Description] | None" = None
    ) -> None:
        self.__name__ = cls.__name__
        self.__qualname__ = cls.__qualname__
        self.__module__ = cls.__module__
        self.__doc__ = cls.__doc__
        self.__wrapped__ = self._cls = cls
        self._options = options
        self._session: Session | None = None  # the session that _spec is registered with
        self._spec: Any = None
        self._captured: list[Any] = []  # refs that the class refers to: kept as long as this object may make actors
        self._group: Any = None  # the placement group in which _spec was registered
        self._excerpt: Any = None  # the globals of the program that were pickled with _spec
        # While a class whose methods refer to this ActorClass is unpickled, it has no methods: `described` has them.
        self._is_async, self._description = _describe(cls, options) if described is None else described

    def __call__(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Refuse: the instances of this class are actors."""
        name = self._cls.__name__
        raise TypeError(f"actor class {name} cannot be instantiated directly: use {name}.remote()")

    def __getattr__(self, name: str) -> Any:
        """Return a constant, a static method or a class method of the class: these need no actor."""
        found = inspect.getattr_static(self.__dict__.get("_cls"), name, None)
        if name.startswith("__") or found is None:
            raise AttributeError(f"actor class {self.__dict__.get('__name__')} has no attribute {name!r}")
        if inspect.isroutine(found) and not isinstance(found, staticmethod | classmethod):
            raise AttributeError(
                f"{name} is a method of the actors of {self.__name__}: make one with actor = {self.__name__}.remote(), "
                f"then call actor.{name}.remote()"
            )
        return getattr(self._cls, name)

    def __mro_entries__(self, bases: tuple[Any, ...]) -> NoReturn:
        """Refuse: an actor class has no subclasses."""
        name = self._cls.__name__
        raise TypeError(
            f"actor class {name} cannot be subclassed: subclass the plain class, without @zmesh.remote, and call "
            "zmesh.remote() on each of the two"
        )

    def options(self, **given: Any) -> "ActorClass[C]":
        """Return a copy of this actor class with other options; see zmesh.options.actors.ActorOptions.

        Raises:
            ConfigError: an option is unknown or has an invalid value; the text names the valid ones.
        """
        if "concurrency_groups" in given:
            raise ConfigError(
                "concurrency_groups can only be set in the decorator: @zmesh.remote(concurrency_groups=...)"
            )
        return ActorClass(self._cls, actor_options.parse(given, self._options))

    @shortened
    # Any: type checkers take it for what it is assigned to, an ActorHandle or an ActorProxy[Class].
    def remote(self, *args: Any, **kwargs: Any) -> Any:
        """Make an actor and return its handle.

        Does not wait for `__init__`. If that raises, each call of a method raises ActorDiedError with the traceback.
        With `name=` it waits until the mesh has registered the name.

        The actor lives until its last handle is gone, `zmesh.kill` ends it, or the program ends. One with
        `lifetime="detached"` lives until it is killed or its node ends.

        Raises:
            ActorAlreadyExistsError: another actor has the name; `get_if_exists=True` returns that one.
            ConfigError: a detached actor needs a name.
            SerializationError: the class or an argument cannot be pickled; the text names what prevents it.
            TypeError: `__init__` does not take these arguments.
        """
        takes = self._takes
        if kwargs or not takes.least <= len(args) <= takes.most:
            takes.check(self.__name__, args, kwargs)
        session = self._session
        told, options = self._description, self._options
        detached = options.lifetime == "detached"
        if detached and options.name is None:
            raise ConfigError(
                'lifetime="detached" needs a name, e.g. .options(name="counter", lifetime="detached"): other programs '
                "find the actor by its name"
            )
        known = self._excerpt
        if (
            session is None
            or session.closed
            or session.group is not self._group
            or (known is not None and known.since.over and known.outdated())
        ):
            from zmesh import api

            session = api.auto_init()
            self._register(session)
        if options.name is None:
            first = session.actors.create(self._spec, args, kwargs, name=told.name, ordered=told.ordered)
            return ActorHandle(first, session, told)
        called = (options.namespace or session.actors.namespace, options.name)
        entry, told, made = session.actors.create_named(
            self._spec, args, kwargs, name=told.name, ordered=told.ordered, called=called, description=told,
            detached=detached, here=options.scheduling_strategy in ("DEFAULT", None),
        )  # fmt: skip
        handle = ActorHandle(entry, session, told)
        if not made and not options.get_if_exists:
            raise ActorAlreadyExistsError(
                f"an actor named {options.name!r} exists already in namespace {called[0]!r}: get its handle with "
                f"zmesh.get_actor({options.name!r}), or add get_if_exists=True to the options"
            )
        return handle

    @functools.cached_property
    def _takes(self) -> Takes:
        """The arguments that `__init__` takes."""
        return signatures.of_function(self._cls)

    def _register(self, session: "Session") -> None:
        options = self._options
        task = actor_options.as_task(options)
        captured = session.group
        shapes = opts.placed(task, captured)
        at_once = options.max_concurrency or (ASYNC_CONCURRENCY if self._is_async else 1)
        cpu = [name for name in shapes[0] if name.partition("@")[0] == "CPU"]  # also as a placement group calls it
        lent = dict.fromkeys(cpu, UNIT) if options.num_cpus is None else {}
        environment = session.environments.of_task(options.runtime_env)
        sent: dict[str, Any] = {"max_calls": 1}
        group = opts.group_of(task, captured)
        if group is not None:
            sent["group"] = group
        if environment is not None:
            sent["env"] = environment
            constraint = {f"{ENVIRONMENT}{environment['id']}": 1}
            shapes = [shape | constraint for shape in shapes]
        plan = {
            "places": {"": at_once, **(options.concurrency_groups or {})},
            "async": self._is_async,
            "lent": lent,
            "name": options.name or "",
        }
        self._spec, self._excerpt = session.tasks.register(
            (self._cls, self._description, actor_options.saved(options, self._cls, session.actors.namespace)),
            self._description.name,
            shapes[0],
            STREAMING,
            {
                "fallbacks": shapes[1:],
                "options": sent | {"actor": plan},
                "max_retries": options.max_restarts,
                "retry_classes": (),
                "priority": options.priority,
            },
            (
                "actor",
                opts.key(task),
                options.max_restarts,
                str(plan),
                options.checkpoint_s,
                captured and captured["id"],
                environment and environment["id"],
            ),
            self._excerpt,
        )
        self._captured = session.tasks.captured(self._spec)
        self._session = session
        self._group = captured

    def __reduce__(self) -> tuple[Any, ...]:
        options = self._options
        if options.runtime_env:
            # Its paths exist on this machine only, so the files themselves must travel.
            from zmesh import api

            options = replace(options, runtime_env=api.auto_init().environments.packed(options.runtime_env))
        return ActorClass, (self._cls, options, (self._is_async, self._description))

    def __repr__(self) -> str:
        return f"ActorClass({self._cls.__qualname__})"


def _describe(cls: type[Any], options: ActorOptions) -> tuple[bool, Description]:
    """Return whether the actor has async methods, and the Description for its handles."""
    methods = {name: (MethodOptions(), False, signatures.ANY) for name in _BUILT_IN}
    is_async = False
    groups = tuple(options.concurrency_groups or ())
    for name in dir(cls):
        function = getattr(cls, name, None)
        if not callable(function) or (name.startswith("__") and name in vars(object)) or inspect.isclass(function):
            continue
        is_async = is_async or inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
        streams = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
        given: MethodOptions = getattr(function, _MARK, MethodOptions())
        _check_group(given, groups, f"{cls.__name__}.{name}")
        methods[name] = (given, streams, signatures.of_method(cls, name))
    at_once = options.max_concurrency or (ASYNC_CONCURRENCY if is_async else 1)
    ordered = at_once == 1 and not groups
    description = Description(
        cls.__qualname__, methods, ordered, options.max_task_retries, options.max_pending_calls, groups
    )
    return is_async, description


def _check_group(options: MethodOptions, groups: tuple[str, ...], name: str) -> None:
    if options.concurrency_group and options.concurrency_group not in groups:
        has = ", ".join(groups) or "none"
        raise ConfigError(
            f"{name}: there is no concurrency group {options.concurrency_group!r}; the class has: {has}. "
            "@zmesh.remote(concurrency_groups={...}) defines them"
        )


if TYPE_CHECKING:
    _Known = Any  # so that type checkers accept a handle as an ActorProxy
else:
    _Known = object


class ActorHandle(_Known):  # type: ignore[misc]  # on purpose
    """A handle of an actor: `handle.method.remote(...)` calls a method. Any thread.

    A handle may be passed to tasks and other actors, returned, and stored in a value given to `zmesh.put`. It cannot
    be pickled in other ways. The actor lives as long as a handle exists. Handles of the same actor are equal.

    Example:
        >>> settings = zmesh.remote(dict).remote(rate=0.1)
        >>> zmesh.get(settings.get.remote("rate"))
        0.1
    """

    def __init__(self, entry: "Entry", session: "Session", description: Description) -> None:
        # The caller has counted this handle already.
        self._entry = entry
        self._session = session
        self._description = description

    def __getattr__(self, name: str) -> "ActorMethod":
        known = self._description.methods.get(_ALIASES.get(name, name))
        if known is None:
            if name.startswith("__"):
                raise AttributeError(name)
            methods = ", ".join(sorted(m for m in self._description.methods if not m.startswith("__")))
            raise AttributeError(
                f"actor {self._description.name} has no method {name!r}; it has: {methods}. To read an attribute, "
                "add a method that returns it"
            )
        return ActorMethod(self, _ALIASES.get(name, name), *known)

    def __setattr__(self, name: str, value: Any) -> None:
        if name not in ("_entry", "_session", "_description"):
            told = self._description.name
            raise AttributeError(
                f"attribute {name!r} of actor {told} cannot be set through a handle: add a method to {told} that sets "
                "it, and call that method with .remote()"
            )
        object.__setattr__(self, name, value)

    def __dir__(self) -> list[str]:
        return [*super().__dir__(), *(name for name in self._description.methods if not name.startswith("__"))]

    def __del__(self) -> None:
        # May run in any thread, during a garbage collection, while the session's lock is held: it must not wait.
        if "_session" in self.__dict__:
            self._session.dropped.append(self._entry)
            self._session.nudge()

    @property
    def _actor_id(self) -> bytes:
        return self._session.object_id(self._entry)

    def __hash__(self) -> int:
        return hash(self._actor_id)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, ActorHandle):
            return NotImplemented
        return self._entry is other._entry or self._actor_id == other._actor_id

    def __copy__(self) -> "ActorHandle":
        return self

    def __deepcopy__(self, memo: Any) -> "ActorHandle":
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return _borrow, (self._session.values.note(self), self._description)

    __getstate__ = __reduce__  # as in ObjectRef

    def __repr__(self) -> str:
        return f"ActorHandle({self._description.name}, {self._actor_id.hex()})"

    def _repr_pretty_(self, printer: Any, cycle: bool) -> None:
        """Show in a notebook whether the actor lives."""
        told = self._description
        printer.text(f"<ActorHandle: {self._session.actors.describe(self._entry, told.name, ordered=told.ordered)}>")


def _borrow(oid: bytes, description: Description) -> ActorHandle:
    """Make the handle for a pickled one that arrived inside a value."""
    from zmesh.runtime.session import session

    current = session.current()
    return ActorHandle(current.values.borrow(oid), current, description)


class ActorMethod:
    """A method of an actor: `.remote()` calls it. Any thread."""

    def __init__(self, handle: ActorHandle, name: str, options: MethodOptions, streams: bool, takes: Takes) -> None:
        self._handle = handle
        self._name = name
        self._options = options
        self._streams = streams
        self._takes = takes
        self._found: Any = None  # see `_spec`

    def __call__(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Refuse: the method runs in the actor."""
        raise TypeError(
            f"method {self._name} of an actor cannot be called directly: use .{self._name}.remote(...), "
            "and zmesh.get() on what that returns"
        )

    def options(self, **given: Any) -> "ActorMethod":
        """Return the method with other options; see zmesh.options.actors.MethodOptions.

        Raises:
            ConfigError: an option is unknown or has an invalid value; the text names the valid ones.
        """
        options = actor_options.parse_method(given, self._options)
        told = self._handle._description
        _check_group(options, told.groups, f"{told.name}.{self._name}")
        return ActorMethod(self._handle, self._name, options, self._streams, self._takes)

    def remote(self, *args: Any, **kwargs: Any) -> Any:
        """Call the method and return at once. Calls of one process to one actor start in the order they were made.

        An ObjectRef among the arguments arrives as its value; one inside a list or object arrives as a ref.

        Returns:
            An ObjectRef; a list of n refs for num_returns=n; None for 0; an ObjectRefGenerator for a generator.

        Raises:
            MeshError: zmesh was shut down after the handle was made, or this process was forked since.
            PendingCallsLimitExceededError: `max_pending_calls` calls have no result yet; get some of them first.
            SerializationError: an argument cannot be pickled; the text names what prevents it.
            TypeError: the method does not take these arguments.
        """
        try:
            handle, takes = self._handle, self._takes
            session, told = handle._session, handle._description
            if kwargs or not takes.least <= len(args) <= takes.most:
                takes.check(f"{told.name}.{self._name}", args, kwargs)
            return session.actors.call(
                handle._entry, told.name, self._found or self._spec(session, told), args, kwargs,
                ordered=told.ordered, pending_max=told.max_pending_calls,
            )  # fmt: skip
        except SHOWN as error:
            shorten(error)
            raise

    def remote_each(self, each: list[tuple[Any, ...]]) -> "list[ObjectRef[Any]]":
        """Call a method that returns one ref, with each of these arguments. The calls leave together, which is faster.

        Raises what `remote` raises for one of them; then none was made.
        """
        told, session = self._handle._description, self._handle._session
        spec = self._spec(session, told)
        return session.actors.call_each(self._handle._entry, told.name, spec, each, ordered=told.ordered)

    def _spec(self, session: "Session", told: Description) -> Any:
        options, returns = self._options, self._options.returns(streams=self._streams)
        self._found = spec = _specs(session).get((told.name, self._name, options, told.max_task_retries, returns))
        if spec is not None:
            return spec
        retries = told.max_task_retries if options.max_task_retries is None else options.max_task_retries
        retry = options.retry_exceptions
        sent: dict[str, Any] = {"method": self._name}
        if options.concurrency_group:
            sent["group"] = options.concurrency_group
        if options.generator_backpressure and options.generator_backpressure > 0:
            sent["backpressure"] = options.generator_backpressure
        if retry:
            sent["retry"] = True
        classes = () if isinstance(retry, bool) else retry
        key = (told.name, self._name, options, told.max_task_retries, returns)
        spec, _ = session.tasks.register(
            None,
            options.name or f"{told.name}.{self._name}",
            {},
            returns,
            {"options": sent, "max_retries": retries, "retry_classes": classes},
            key,
        )
        _specs(session)[key] = spec
        return spec

    def __repr__(self) -> str:
        return f"ActorMethod({self._handle._description.name}.{self._name})"


def _specs(session: "Session") -> dict[Any, Any]:
    """Return {(class, method, options, retries, returns): spec}, the methods that this session has registered."""
    return session.actors.specs


def make(cls: type[C], given: dict[str, Any]) -> ActorClass[C]:
    """Turn a class into an ActorClass, as `@zmesh.remote` does.

    Raises:
        ConfigError: an option is unknown or has an invalid value; the text names the valid ones.
    """
    return ActorClass(cls, actor_options.parse(given))


@shortened
def get_actor(name: str, namespace: str | None = None) -> ActorHandle:
    """Return a handle of the actor with this name, on whichever node it runs. Asks other nodes, and waits for them.

    Args:
        name: the `name=` that the actor was made with.
        namespace: the `namespace=` that it was made with; by default that of this program.

    Raises:
        ActorNotFoundError: no living actor has the name; also a ValueError.

    Example:
        >>> settings = zmesh.remote(dict).options(name="settings").remote(rate=0.1)
        >>> zmesh.get(zmesh.get_actor("settings").get.remote("rate"))
        0.1
    """
    from zmesh import api

    if not is_text(name) or not (namespace is None or is_text(namespace)):
        raise ArgumentError(
            f"get_actor() takes a name and a namespace, both of type str, not {name!r} and {namespace!r}"
        )
    session = api.auto_init()
    where = namespace or session.actors.namespace
    found = session.actors.find(where, name)
    if found is None:
        raise ActorNotFoundError(
            f"there is no actor named {name!r} in namespace {where!r}: it was not made yet, it died, or it ended with "
            "its last handle or its program. zmesh.util.list_named_actors(all_namespaces=True) lists those that live"
        )
    return ActorHandle(found[0], session, found[1])


@shortened
def kill(actor: "ActorHandle | ActorProxy[Any]", *, no_restart: bool = True) -> None:
    """Kill an actor at once, even while a method runs. Does not wait. Its unfinished calls raise ActorDiedError.

    Args:
        actor: a handle of the actor.
        no_restart: do not restart it. If False, the kill counts as a crash, and `max_restarts` may restart it.

    Raises:
        ArgumentError: `actor` is not a handle.

    Example:
        >>> settings = zmesh.remote(dict).remote()
        >>> zmesh.kill(settings)
    """
    if not isinstance(actor, ActorHandle):
        raise ArgumentError(f"kill() takes an ActorHandle, not {type(actor).__name__}; zmesh.cancel(ref) ends a task")
    told = actor._description
    actor._session.actors.kill(actor._entry, told.name, ordered=told.ordered, no_restart=no_restart)


def exit_actor() -> NoReturn:
    """End the actor whose method calls this function. `atexit` handlers run, and open files are written.

    This call, other calls that run, and all later ones raise ActorDiedError.

    Raises:
        LocalProtocolError: the caller is not a method of an actor.
    """
    from zmesh import api

    if api.require_running().in_actor() is None:
        raise LocalProtocolError("exit_actor() must be called by a method of an actor; no actor runs in this process")
    raise ActorExit
