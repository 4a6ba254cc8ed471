"""`@zmesh.remote` on a function: `.remote()` submits a call, `.options()` sets its options."""

import functools
import inspect
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Generic, NoReturn, ParamSpec, TypeVar, overload

from zmesh._tracebacks import SHOWN, shorten
from zmesh.exceptions import ConfigError
from zmesh.object_ref import ObjectRef
from zmesh.options import actors as actor_options
from zmesh.options import arguments as signatures
from zmesh.options import tasks as opts
from zmesh.options.limits import STREAMING
from zmesh.options.tasks import TaskOptions
from zmesh.wire.constraints import ENVIRONMENT

if TYPE_CHECKING:
    from zmesh.actor import ActorClass
    from zmesh.face_types import Decorator
    from zmesh.runtime.session.session import Session

P = ParamSpec("P")
T = TypeVar("T")
C = TypeVar("C")


class RemoteFunction(Generic[P, T]):
    """A function whose calls run in workers. Any thread.

    Example:
        >>> @zmesh.remote
        ... def double(x):
        ...     return 2 * x
        >>> zmesh.get(double.remote(21))
        42
    """

    def __init__(self, function: Callable[P, T], options: TaskOptions) -> None:
        functools.update_wrapper(self, function)
        self._function = function
        self._options = options
        self._returns = _number_of_returns(function, options)
        self._session: Session | None = None  # the session that _spec is registered with
        self._spec: Any = None
        self._captured: list[ObjectRef[Any]] = []  # refs that the function refers to: kept as long as it may be called
        self._group: Any = None  # the placement group in which _spec was registered
        self._excerpt: Any = None  # the globals of the program that were pickled with _spec
        self._kept: Any = None  # with memo=: (session, Memo of the function, RemoteFunction that calls it)

    def __call__(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Refuse: a remote function runs in a worker."""
        name = self._function.__name__
        raise TypeError(
            f"remote function {name} cannot be called directly: use {name}.remote(...) to run it in a worker, or "
            f"{name}.function(...) to run it here"
        )

    @property
    def function(self) -> Callable[P, T]:
        """The plain function: calling it runs it in this process."""
        return self._function

    def options(self, **given: Any) -> "RemoteFunction[P, T]":
        """Return a copy of this function with other options; see zmesh.options.tasks.TaskOptions.

        Raises:
            ConfigError: an option is unknown or has an invalid value; the text names the valid ones.
        """
        if "max_calls" in given:
            raise ConfigError("max_calls can only be set in the decorator: @zmesh.remote(max_calls=...)")
        return RemoteFunction(self._function, opts.parse(given, self._options))

    # An argument may be a ref to a value of its type. Type checkers can be told so of the first three only.
    @overload
    def remote(self, *args: P.args, **kwargs: P.kwargs) -> ObjectRef[T]: ...
    @overload
    def remote(self, first: ObjectRef[Any], /, *others: Any, **named: Any) -> ObjectRef[T]: ...
    @overload
    def remote(self, first: Any, second: ObjectRef[Any], /, *others: Any, **named: Any) -> ObjectRef[T]: ...
    @overload
    def remote(self, one: Any, two: Any, third: ObjectRef[Any], /, *others: Any, **named: Any) -> ObjectRef[T]: ...
    def remote(self, *args: Any, **kwargs: Any) -> Any:
        """Submit a call of the function to the workers, and return at once.

        An ObjectRef among the arguments arrives as its value, and the call starts when that is ready; one inside a list
        or object arrives as a ref. Arguments above 64 KiB travel through shared memory.

        Returns:
            An ObjectRef; a list of n refs for num_returns=n; None for 0; an ObjectRefGenerator for a generator.

        Raises:
            SerializationError: the function or an argument cannot be pickled; the text names what prevents it.
            StoreFullError: large arguments do not fit into shared memory.
            TaskUnschedulableError: `scheduling_strategy` names a node that is not in the mesh.
            TypeError: the function does not take these arguments.
        """
        try:
            takes = self._takes
            if kwargs or not takes.least <= len(args) <= takes.most:
                takes.check(getattr(self._function, "__qualname__", repr(self._function)), args, kwargs)
            session = self._session
            known = self._excerpt
            if (
                session is None
                or session.closed
                or session.group is not self._group
                or (known is not None and known.since.over and known.outdated())
            ):
                from zmesh import api

                session = api.auto_init()
                if self._options.memo:  # then `_session` is never set
                    return self._keep(session, args, kwargs)
                self._register(session)
            return session.tasks.submit(self._spec, args, kwargs)
        except SHOWN as error:
            shorten(error)
            raise

    @functools.cached_property
    def _takes(self) -> signatures.Takes:
        return signatures.of_function(self._function)

    def _keep(self, session: "Session", args: tuple[Any, ...], kwargs: dict[str, Any]) -> ObjectRef[Any]:
        """Return the kept result of an equal call, or submit a call whose result is kept."""
        if self._kept is None or self._kept[0] is not session:
            memo = self.memo()
            self._kept = session, memo, RemoteFunction(memo, replace(self._options, memo=None))
        _, memo, runner = self._kept
        ref: ObjectRef[Any] = memo.call(session, args, kwargs, runner.remote)
        return ref

    def memo(self) -> Any:
        """Return what finds and keeps the results of the function, if it has the option `memo`; else None.

        Raises:
            ConfigError: the folder cannot be used, or is not known; or the function is a generator.
        """
        if not self._options.memo:
            return None
        from zmesh.memo.calls import Memo

        if self._returns != 1:
            raise ConfigError(f"memo= keeps one result, and {self._function.__qualname__} yields many: return a list")
        return Memo(self._function, opts.folder_of(self._options), self._options.memo_version)

    def _register(self, session: "Session") -> None:
        options = self._options
        captured = session.group
        shapes = opts.placed(options, captured)
        environment = session.environments.of_task(options.runtime_env)
        name = options.name or getattr(self._function, "__qualname__", repr(self._function))
        retry = options.retry_exceptions
        sent: dict[str, Any] = {}  # the options that concern the worker
        if options.generator_backpressure and options.generator_backpressure > 0:
            sent["backpressure"] = options.generator_backpressure
        if options.max_calls:
            sent["max_calls"] = options.max_calls
        if retry:
            sent["retry"] = True
        group = opts.group_of(options, captured)
        if group is not None:
            sent["group"] = group
        if not options.max_retries or not options.oom_retries:
            sent["once"] = True
        if environment is not None:
            sent["env"] = environment
            constraint = {f"{ENVIRONMENT}{environment['id']}": 1}  # a worker serves one environment only
            shapes = [shape | constraint for shape in shapes]
        self._spec, self._excerpt = session.tasks.register(
            self._function,
            name,
            shapes[0],
            self._returns,
            {
                "fallbacks": shapes[1:],
                "options": sent,
                "max_retries": options.max_retries,
                "oom_retries": options.oom_retries,
                "timeout_s": options.timeout,
                "priority": options.priority,
                "retry_classes": () if isinstance(retry, bool) else tuple(retry),
            },
            (opts.key(options), captured and captured["id"], environment and environment["id"]),
            self._excerpt,
        )
        self._captured = session.tasks.captured(self._spec)
        self._session = session
        self._group = captured

    def __reduce__(self) -> tuple[Any, ...]:
        options = self._options
        if options.memo:
            options = replace(options, memo=opts.folder_of(options))
        if options.runtime_env:
            # Its paths exist on this machine only, so the files themselves must travel.
            from zmesh import api

            options = replace(options, runtime_env=api.auto_init().environments.packed(options.runtime_env))
        return RemoteFunction, (self._function, options)

    def __repr__(self) -> str:
        return f"RemoteFunction({self._function.__qualname__})"


def _number_of_returns(function: Callable[..., Any], options: TaskOptions) -> int:
    returns = options.num_returns
    if returns == "streaming":
        return STREAMING
    if returns is None:
        streams = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
        return STREAMING if streams else 1
    assert isinstance(returns, int)
    return returns


@overload
def remote(target: type[C], /) -> "ActorClass[C]": ...  # type: ignore[overload-overlap]  # a class is callable, too
@overload
def remote(target: Callable[P, T], /) -> RemoteFunction[P, T]: ...
@overload
def remote(*, num_returns: Any, **given: Any) -> Callable[[Callable[P, Any]], RemoteFunction[P, Any]]: ...
@overload
def remote(**given: Any) -> "Decorator": ...
def remote(*args: Any, **given: Any) -> Any:
    """Turn a function into a RemoteFunction, or a class into an ActorClass: `@remote`, `@remote(num_cpus=2)`.

    docs/api.md lists the options.

    Raises:
        ConfigError: an option is unknown or has an invalid value; the text names the valid ones.
        TypeError: the target is neither a function nor a class.

    Example:
        >>> @zmesh.remote(num_cpus=0.5)
        ... def double(x):
        ...     return 2 * x
        >>> zmesh.get(double.remote(21))
        42
    """
    if len(args) == 1 and not given:
        return _make(args[0], {})
    if args:
        raise TypeError("@zmesh.remote takes keyword options only, e.g. @zmesh.remote(num_cpus=2)")
    options = _check_names(given)
    return lambda target: _make(target, given, options)


def _check_names(given: dict[str, Any]) -> TaskOptions | None:
    """Refuse options that neither functions nor classes have, before the target is known. Return those of a task."""
    for name in given:
        if name not in (*opts.VALID, *opts.ALIASES, *actor_options.VALID):
            classes = "and for a class: " + ", ".join(actor_options.VALID)
            raise opts.unknown_option(name, "", (*opts.VALID, classes))
    return opts.parse(given) if all(name in (*opts.VALID, *opts.ALIASES) for name in given) else None


def _make(target: Any, given: dict[str, Any], options: TaskOptions | None = None) -> Any:
    if inspect.isclass(target):
        from zmesh import actor

        return actor.make(target, given)
    if isinstance(target, RemoteFunction) or hasattr(target, "remote"):  # a class that is an ActorClass already
        raise TypeError(f"{target!r} is remote already: call its .options() to change its options")
    if not callable(target):
        raise TypeError(f"@zmesh.remote needs a function or a class, not {target!r}")
    if inspect.iscoroutinefunction(target):
        name = target.__qualname__
        raise ConfigError(
            f"{name} is an async function, and tasks run plain functions: make it a plain function that calls "
            "asyncio.run(), or a method of an actor class"
        )
    return RemoteFunction(target, options or opts.parse(given))
