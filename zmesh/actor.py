"""Actors: stateful workers created from a class that is decorated with `@zmesh.remote`.

`ActorClass.remote()` creates an actor and returns an `ActorHandle`. The handle's attributes are `ActorMethod` objects,
whose `.remote()` sends a call to the actor.
"""

import functools
import inspect
import os
from collections.abc import Iterable
from dataclasses import replace
from types import GenericAlias
from typing import TYPE_CHECKING, Annotated, Any, Concatenate, NoReturn, Unpack, overload

from zmesh._api.actor_description import BUILT_IN_METHODS, OPTIONS_ATTRIBUTE, Description, check_group, describe
from zmesh._api.actor_registration import register_actor_class, register_method
from zmesh._api.explicit_super import support_explicit_super
from zmesh._base.ray_variants import has_ray_attributes, has_ray_variant
from zmesh._base.tracebacks import USER_FACING_ERRORS, shorten, shortened
from zmesh._options import actors as actor_options
from zmesh._options import arguments as signatures
from zmesh._options.actors import ActorOptions, MethodOptions
from zmesh._options.arguments import CallSignature
from zmesh._options.limits import is_text, lasting_namespace
from zmesh._runtime.session.object_ref import ActorExit, ObjectRef
from zmesh._wire.ids import actor_identity
from zmesh.exceptions import (
    ActorAlreadyExistsError,
    ActorNotFoundError,
    ArgumentError,
    ConfigError,
    LocalProtocolError,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from zmesh._core.records import Entry
    from zmesh._runtime.session.session import Session
    from zmesh._types import ActorKeywords, Method, MethodKeywords
    from zmesh.dag import ClassMethodNode, ClassNode

# For type checkers: a handle to an actor of the given class. Methods decorated with `@zmesh.method` are typed.
type ActorProxy[T] = Annotated[T, "actor"]

_RAY_ALIASES = {name.replace("zmesh", "ray"): name for name in BUILT_IN_METHODS}


@overload
def method[Self, **P, T](function: "Callable[Concatenate[Self, P], T]", /) -> "Method[P, T]": ...
@overload
def method[Self, **P, T](
    **given: "Unpack[MethodKeywords]",
) -> "Callable[[Callable[Concatenate[Self, P], T]], Method[P, T]]": ...
def method(*args: Any, **given: Any) -> Any:
    """Set the options of an actor method. `handle.method.options(...)` accepts the same options.

    Keyword Args:
        num_returns: Number of ObjectRefs that `.remote()` returns, as for tasks.
        concurrency_group: The concurrency group whose limit applies to the method's calls. Default: the group shared by
            all methods without one.
        max_task_retries: Number of times to resend a call if the actor dies while running it, or -1 for no limit.
            Default: the actor's setting.
        retry_exceptions: True, or a list of exception classes, to also retry calls that raise any exception, or one of
            those classes. These retries count towards `max_task_retries`, and a retried call may run after later calls.
            Default: False.
        generator_backpressure: Maximum number of values by which a generator may run ahead of its consumer. Default: no
            limit.
        name: The method's name in logs and errors.

    Raises:
        ConfigError: An option is unknown or has an invalid value.
        TypeError: An option was passed positionally.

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
            raise TypeError("@zmesh.method takes only keyword arguments, for example @zmesh.method(num_returns=2)")
        return args[0]
    options = actor_options.parse_method(given)

    def mark(function: Any) -> Any:
        setattr(function, OPTIONS_ATTRIBUTE, options)
        return function

    return mark


@has_ray_attributes("__ray_actor_class__", "_remote")
class ActorClass[C]:
    """A class whose instances are actors, as returned by `@zmesh.remote`. Thread-safe.

    Create an actor with `.remote()`. Calling the class directly raises TypeError.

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
        self._captured_refs: list[Any] = []  # refs used by the class, kept alive while it can create actors
        self._group: Any = None  # the placement group in which _spec was registered
        self._captured_globals: Any = None  # the program's globals that were pickled with _spec
        # A class whose methods refer to this ActorClass has no methods yet while it is unpickled; `described` has them.
        self._is_async, self._description = describe(cls, options) if described is None else described

    def __call__(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Raise TypeError: actors are created with `.remote()`."""
        name = self._cls.__name__
        raise TypeError(f"actor class {name} cannot be instantiated directly: use {name}.remote()")

    @has_ray_variant
    def __getattr__(self, name: str) -> Any:
        """Return a constant, static method or class method of the class, none of which needs an actor."""
        found = inspect.getattr_static(self.__dict__.get("_cls"), name, None)
        if name.startswith("__") or found is None:
            raise AttributeError(f"actor class {self.__dict__.get('__name__')} has no attribute {name!r}")
        if inspect.isroutine(found) and not isinstance(found, staticmethod | classmethod):
            raise AttributeError(
                f"{name} is an instance method of {self.__name__}: create an actor with "
                f"actor = {self.__name__}.remote(), "
                f"then call actor.{name}.remote()"
            )
        return getattr(self._cls, name)

    @has_ray_variant
    def __dir__(self) -> Iterable[str]:
        return super().__dir__()

    def __mro_entries__(self, bases: tuple[Any, ...]) -> NoReturn:
        """Raise TypeError: an actor class cannot be subclassed."""
        name = self._cls.__name__
        raise TypeError(
            f"actor class {name} cannot be subclassed: subclass the plain class, without @zmesh.remote, and call "
            "zmesh.remote() on both classes"
        )

    def options(self, **given: "Unpack[ActorKeywords]") -> "ActorClass[C]":
        """Return a copy of this actor class with different options.

        `@zmesh.remote(...)` accepts the same options on a class. Passing None selects an option's default.

        Keyword Args:
            num_cpus: Number of CPUs that the actor holds for its lifetime. By default it needs 1 to start and holds
                none afterwards.
            num_gpus: Number of GPUs that it holds for its lifetime; `CUDA_VISIBLE_DEVICES` lists them. Default: 0.
            memory: Bytes of memory that it reserves for its lifetime. It may use more. Default: 0.
            resources: Custom resources that it holds for its lifetime, as `{name: amount}`.
            max_restarts: Number of times to restart the actor, with the same arguments, if its process or host dies, or
                -1 for no limit. Default: 0.
            max_task_retries: Number of times to resend a call if the actor dies while running it, or -1 for no limit.
                Default: 0.
            max_concurrency: Maximum number of concurrent calls. Default: 1, or 1,000 if the class has `async def`
                methods.
            concurrency_groups: Separate concurrency limits, as `{name: maximum number of concurrent calls}`.
                `@zmesh.method` assigns methods to the groups. Can be set only in the decorator.
            max_pending_calls: Maximum number of unfinished calls per calling process. Default: -1, for no limit.
            name: A name by which `zmesh.get_actor` finds the actor from any program in the mesh. It must be unique
                within its namespace.
            namespace: The namespace of that name. Default: the program's namespace; see `zmesh.init`.
            get_if_exists: If an actor with this name exists, make `.remote()` return its handle instead of raising an
                error. Default: False.
            lifetime: With "detached", the actor outlives the program and needs a `name`. It runs until `zmesh.kill` or
                `exit_actor` is called, or its host stops and it cannot restart. With None (the default) or
                "non_detached", it exits when its last handle is deleted or the program ends.
            checkpoint: A `zmesh.util.checkpoint.Store` in which the actor's state is saved, and from which a restarted
                actor resumes. The class must define `__zmesh_save__()`, which returns the state, and
                `__zmesh_restore__(state)`. See docs/guides/caching.md.
            checkpoint_s: Seconds between checkpoints, greater than 0. Default: 60.
            scheduling_strategy: Where the actor runs, as for tasks; see `zmesh.remote`.
            label_selector: As for tasks.
            fallback_strategy: As for tasks.
            accelerator_type: As for tasks.
            priority: Actors with a higher priority start first. Default: 0.
            runtime_env: Environment variables, files and packages for the actor and the tasks that it submits, in
                addition to the program's.

        Raises:
            ConfigError: An option is unknown or has an invalid value.
        """
        if "concurrency_groups" in given:
            raise ConfigError(
                "concurrency_groups can only be set in the decorator: @zmesh.remote(concurrency_groups=...)"
            )
        return ActorClass(self._cls, actor_options.parse(given, self._options))

    @shortened
    # Returns Any so that the result can be assigned to an ActorHandle or to an ActorProxy[Class].
    def remote(self, *args: Any, **kwargs: Any) -> Any:
        """Create an actor and return its handle.

        This does not wait for `__init__`. If `__init__` raises, every method call raises ActorDiedError with the
        traceback. With `name=`, this waits until the mesh has registered the name.

        The actor runs until its last handle is deleted, `zmesh.kill` is called, or the program ends. With
        `lifetime="detached"`, it runs until it is killed or its host stops and it cannot restart.

        Raises:
            ActorAlreadyExistsError: Another actor has the same name. With `get_if_exists=True` that actor is returned.
            ConfigError: The actor is detached but has no name.
            SerializationError: The class or an argument cannot be pickled. The message names the part responsible.
            StoreFullError: Large arguments do not fit in the object store.
            TypeError: The arguments do not match the signature of `__init__`.
        """
        signature = self._call_signature
        if kwargs or not signature.min_positional <= len(args) <= signature.max_positional:
            signature.check(self.__name__, args, kwargs)
        session = self._session
        description, options = self._description, self._options
        detached = options.lifetime == "detached"
        if detached and options.name is None:
            from zmesh._api.internal import has_ray_semantics

            if has_ray_semantics():  # Ray requires no name
                return self.options(name=f"{self.__name__}-{os.urandom(8).hex()}").remote(*args, **kwargs)
            raise ConfigError(
                'lifetime="detached" requires a name by which other programs can find the actor, for example '
                '.options(name="counter", lifetime="detached")'
            )
        captured = self._captured_globals
        if (
            session is None
            or session.closed
            or session.group is not self._group
            # An actor would keep an old value for life, and loading the variables takes it longer than comparing them.
            or (captured is not None and captured.is_stale(exactly=True))
        ):
            from zmesh._api import functions as api

            session = api.auto_init()
            self._register(session)
        if options.name is None:
            wrap = functools.partial(ActorHandle, session=session, description=description)
            return session.actors.create(
                self._spec, args, kwargs, wrap, name=description.name, ordered=description.ordered
            )
        namespace = options.namespace or session.actors.namespace
        full_name = (lasting_namespace(namespace) if detached else namespace, options.name)
        # A program without a namespace sees its own actors and the detached ones, so their names must not collide.
        other = namespace if detached else lasting_namespace(namespace)
        if other != full_name[0] and (found := session.actors.find(other, options.name)):
            return self._existing(ActorHandle(found[0], session, found[1]), other)
        handle, created = session.actors.create_named(
            self._spec,
            args,
            kwargs,
            lambda entry, described: ActorHandle(entry, session, described),
            name=description.name,
            ordered=description.ordered,
            called=full_name,
            description=description,
            detached=detached,
            here=options.scheduling_strategy in ("DEFAULT", None),
        )
        return handle if created else self._existing(handle, full_name[0])

    def _existing(self, handle: "ActorHandle", namespace: str) -> "ActorHandle":
        name = self._options.name
        if not self._options.get_if_exists:
            raise ActorAlreadyExistsError(
                f"an actor named {name!r} already exists in namespace {namespace!r}: get its handle with "
                f"zmesh.get_actor({name!r}), or add get_if_exists=True to the options"
            )
        return handle

    def bind(self, *args: Any, **kwargs: Any) -> "ClassNode":
        """Return a node of a graph that creates an actor when it is executed. See `zmesh.dag`."""
        from zmesh.dag import ClassNode

        return ClassNode(self, args, kwargs)

    @functools.cached_property
    def _call_signature(self) -> CallSignature:
        """The signature of `__init__`."""
        return signatures.of_function(self._cls)

    def _register(self, session: "Session") -> None:
        group = session.group
        self._spec, self._captured_globals = register_actor_class(
            session, self._cls, self._options, self._description, group, self._captured_globals, is_async=self._is_async
        )
        self._captured_refs = session.tasks.captured(self._spec)
        self._session = session
        self._group = group

    def __reduce__(self) -> tuple[Any, ...]:
        options = self._options
        if options.runtime_env:
            # Its paths exist only on this machine, so the files themselves must be sent.
            from zmesh._api import functions as api

            options = replace(options, runtime_env=api.auto_init().environments.packed(options.runtime_env))
        return ActorClass, (self._cls, options, (self._is_async, self._description))

    def __repr__(self) -> str:
        return f"ActorClass({self._cls.__qualname__})"


if TYPE_CHECKING:
    _HandleBase = Any  # so that type checkers accept a handle as an ActorProxy
else:
    _HandleBase = object


class ActorHandle(_HandleBase):  # type: ignore[misc]  # on purpose
    """A handle to an actor. `handle.method.remote(...)` calls one of its methods. Thread-safe.

    A handle can be passed to tasks and actors, returned from them, and stored in a value passed to `zmesh.put`. It
    cannot be pickled in any other way. The actor stays alive as long as a handle exists. Handles to the same actor are
    equal. Only methods are accessible; other attributes raise AttributeError.

    `handle.method.remote()` treats arguments and results as a task does, and raises PendingCallsLimitExceededError when
    `max_pending_calls` is reached. `handle.method.options(...)` accepts the options of `zmesh.method`. Calling a method
    directly raises TypeError.

    Every actor also has these methods, which are available under Ray's names `__ray_ready__`, `__ray_call__` and
    `__ray_terminate__` too:

    - `__zmesh_ready__()` returns True once the actor has been created.
    - `__zmesh_call__(function, *args, **kwargs)` runs `function(self, *args, **kwargs)` in the actor.
    - `__zmesh_terminate__()` stops the actor after the calls that precede this one.

    Example:
        >>> settings = zmesh.remote(dict).remote(rate=0.1)
        >>> zmesh.get(settings.get.remote("rate"))
        0.1
    """

    __class_getitem__: Any = classmethod(GenericAlias)  # Ray programs subscript it in annotations

    def __init__(self, entry: "Entry", session: "Session", description: Description) -> None:
        # The caller has counted this handle already.
        self._entry = entry
        self._session = session
        self._description = description

    def __getattr__(self, name: str) -> "ActorMethod":
        known = self._description.methods.get(_RAY_ALIASES.get(name, name))
        if known is None:
            if name.startswith("__"):
                raise AttributeError(name)
            methods = ", ".join(sorted(m for m in self._description.methods if not m.startswith("__")))
            raise AttributeError(
                f"actor {self._description.name} has no method {name!r}; its methods are: {methods}. To read an "
                "attribute, add a method that returns it"
            )
        return ActorMethod(self, _RAY_ALIASES.get(name, name), *known)

    def __setattr__(self, name: str, value: Any) -> None:
        if name not in ("_entry", "_session", "_description"):
            cls = self._description.name
            raise AttributeError(
                f"attribute {name!r} of actor {cls} cannot be set through a handle: add a method to {cls} that "
                "sets it, and call that method with .remote()"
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
        return hash(actor_identity(self._actor_id))

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, ActorHandle):
            return NotImplemented
        return self._entry is other._entry or actor_identity(self._actor_id) == actor_identity(other._actor_id)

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
        """Show the actor's state in a notebook."""
        description = self._description
        state = self._session.actors.describe(self._entry, description.name, ordered=description.ordered)
        printer.text(f"<ActorHandle: {state}>")


def _borrow(oid: bytes, description: Description) -> ActorHandle:
    """Rebuild a handle that was pickled inside a value."""
    from zmesh._runtime.session import session

    current = session.current()
    return current.values.borrow_as(ActorHandle, oid, description)


@has_ray_attributes("_remote")
class ActorMethod:
    """A method of an actor, which is called with `.remote()`. Thread-safe."""

    __class_getitem__: Any = classmethod(GenericAlias)  # Ray programs subscript it in annotations

    def __init__(
        self, handle: ActorHandle, name: str, options: MethodOptions, streams: bool, takes: CallSignature
    ) -> None:
        self._handle = handle
        self._name = name
        self._options = options
        self._streams = streams
        self._call_signature = takes
        self._cached_spec: Any = None  # see `_spec`

    def __call__(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Raise TypeError: actor methods are called with `.remote()`."""
        raise TypeError(
            f"actor method {self._name} cannot be called directly: use .{self._name}.remote(...) "
            "and pass the result to zmesh.get()"
        )

    def options(self, **given: "Unpack[MethodKeywords]") -> "ActorMethod":
        """Return a copy of this method with different options. See `zmesh.method` for the options.

        Raises:
            ConfigError: An option is unknown or has an invalid value.
        """
        options = actor_options.parse_method(given, self._options)
        description = self._handle._description
        check_group(options, description.groups, f"{description.name}.{self._name}")
        return ActorMethod(self._handle, self._name, options, self._streams, self._call_signature)

    def remote(self, *args: Any, **kwargs: Any) -> Any:
        """Call the method without blocking. Calls from one process to one actor start in the order they were made.

        An ObjectRef passed as an argument is replaced by its value. One nested in a list or object is passed as a ref.

        Returns:
            An ObjectRef; a list of n refs if `num_returns` is n > 1; None if it is 0; or an ObjectRefGenerator if the
            method is a generator.

        Raises:
            MeshError: zmesh was shut down, or this process was forked, after the handle was created.
            PendingCallsLimitExceededError: `max_pending_calls` calls are unfinished. Wait for some of them first.
            SerializationError: An argument cannot be pickled. The message names the part responsible.
            TypeError: The arguments do not match the method's signature.
        """
        try:
            handle, signature = self._handle, self._call_signature
            session, description = handle._session, handle._description
            if kwargs or not signature.min_positional <= len(args) <= signature.max_positional:
                signature.check(f"{description.name}.{self._name}", args, kwargs)
            return session.actors.call(
                handle._entry,
                description.name,
                self._cached_spec or self._spec(session, description),
                args,
                kwargs,
                ordered=description.ordered,
                pending_max=description.max_pending_calls,
            )
        except USER_FACING_ERRORS as error:
            shorten(error)
            raise

    def bind(self, *args: Any, **kwargs: Any) -> "ClassMethodNode":
        """Return a node of a graph that calls the method when it is executed. See `zmesh.dag`."""
        from zmesh.dag import ClassMethodNode

        node = ClassMethodNode(lambda results: self, args, kwargs)
        node._name, node._kill_actor = self._name, lambda: kill(self._handle)
        node._num_returns = self._options.returns(streams=self._streams)
        return node

    def remote_each(self, each: list[tuple[Any, ...]]) -> "list[ObjectRef[Any]]":
        """Call a method that returns one ref once for each tuple of arguments.

        The calls are sent together, which is faster than calling `remote` for each. If `remote` would raise an error
        for any of them, that error is raised and no call is made.
        """
        description, session = self._handle._description, self._handle._session
        spec = self._spec(session, description)
        return session.actors.call_each(self._handle._entry, description.name, spec, each, ordered=description.ordered)

    def _spec(self, session: "Session", description: Description) -> Any:
        """Return the spec of calls to this method, registering it with the session on first use."""
        options, returns = self._options, self._options.returns(streams=self._streams)
        key = (description.name, self._name, options, description.max_task_retries, returns)
        self._cached_spec = spec = session.actors.specs.get(key)
        if spec is None:
            spec = session.actors.specs[key] = register_method(session, description, self._name, options, returns, key)
        return spec

    def __repr__(self) -> str:
        return f"ActorMethod({self._handle._description.name}.{self._name})"


def make[C](cls: type[C], given: dict[str, Any]) -> ActorClass[C]:
    """Turn a class into an ActorClass, as `@zmesh.remote` does.

    Raises:
        ConfigError: An option is unknown or has an invalid value.
    """
    support_explicit_super(cls)
    return ActorClass(cls, actor_options.parse(given))


@shortened
def get_actor(name: str, namespace: str | None = None) -> ActorHandle:
    """Return a handle to a named actor on any node. Blocks while other nodes are queried.

    Args:
        name: The `name` that the actor was created with.
        namespace: The `namespace` that it was created with. Default: this program's namespace. If it has not set one,
            the detached actors of other such programs are found too.

    Raises:
        ActorNotFoundError: No live actor has this name. The error is also a ValueError.

    Example:
        >>> settings = zmesh.remote(dict).options(name="settings").remote(rate=0.1)
        >>> zmesh.get(zmesh.get_actor("settings").get.remote("rate"))
        0.1
    """
    from zmesh._api import functions as api

    if not is_text(name) or not (namespace is None or is_text(namespace)):
        raise ArgumentError(
            f"get_actor() takes a name and a namespace that are strings; got {name!r} and {namespace!r}"
        )
    session = api.auto_init()
    namespace = namespace or session.actors.namespace
    found = session.actors.find(namespace, name)
    if found is None and lasting_namespace(namespace) != namespace:
        found = session.actors.find(lasting_namespace(namespace), name)
    if found is None:
        raise ActorNotFoundError(
            f"there is no actor named {name!r} in namespace {namespace!r}: it has not been created yet, has died, or "
            "exited with its last handle or its program. Another program's actor must be detached, or both must set "
            "the same namespace. zmesh.util.list_named_actors(all_namespaces=True) lists the live actors"
        )
    return ActorHandle(found[0], session, found[1])


@shortened
def kill(actor: "ActorHandle | ActorProxy[Any]", *, no_restart: bool = True) -> None:
    """Kill an actor immediately, even while a method is running. Does not wait for it to exit.

    The actor's unfinished calls raise ActorDiedError.

    Args:
        actor: A handle to the actor.
        no_restart: Do not restart the actor. If False, the kill counts as a crash, so `max_restarts` applies.

    Raises:
        ArgumentError: `actor` is not an actor handle.

    Example:
        >>> settings = zmesh.remote(dict).remote()
        >>> zmesh.kill(settings)
    """
    if not isinstance(actor, ActorHandle):
        raise ArgumentError(
            f"kill() takes an ActorHandle; got {type(actor).__name__}. To stop a task, use zmesh.cancel(ref)"
        )
    description = actor._description
    actor._session.actors.kill(actor._entry, description.name, ordered=description.ordered, no_restart=no_restart)


def exit_actor() -> NoReturn:
    """Stop the current actor from within one of its methods. `atexit` handlers run, and open files are flushed.

    This call, any other running calls and all later calls raise ActorDiedError.

    Raises:
        LocalProtocolError: The caller is not an actor method.
    """
    from zmesh._api import functions as api

    if api.require_running().in_actor() is None:
        raise LocalProtocolError("exit_actor() must be called from an actor method, but this process is not an actor")
    raise ActorExit
