"""Remote functions: `@zmesh.remote` on a function, whose `.remote()` submits a task."""

import functools
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NoReturn, Unpack, overload

from zmesh._api.connection import auto_init
from zmesh._api.registration import register_function
from zmesh._base.dataclass import replace
from zmesh._base.functions import is_coroutine_function, is_generator_function
from zmesh._base.ray_variants import has_ray_attributes
from zmesh._base.tracebacks import USER_FACING_ERRORS, shorten
from zmesh._options import arguments as signatures
from zmesh._options import tasks as opts
from zmesh._options.limits import STREAMING, is_address_resource
from zmesh._options.tasks import TaskOptions
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.exceptions import ConfigError

if TYPE_CHECKING:
    from zmesh._runtime.session.function_cache import FunctionCache
    from zmesh._runtime.session.session import Session
    from zmesh._types import Decorator, FunctionKeywords, RemoteKeywords
    from zmesh.actor import ActorClass
    from zmesh.dag import FunctionNode


@has_ray_attributes("_remote")
class RemoteFunction[**P, T]:
    """A function whose calls run as tasks in worker processes. Thread-safe.

    Submit a task with `.remote()`. Calling the function directly raises TypeError.

    Example:
        >>> @zmesh.remote
        ... def double(x):
        ...     return 2 * x
        >>> zmesh.get(double.remote(21))
        42
    """

    def __init__(self, function: Callable[P, T], options: TaskOptions) -> None:
        functools.update_wrapper(self, function)
        for name in ("_call_signature", "_pickles"):  # those of a remote function that `function` wraps
            vars(self).pop(name, None)
        self._function = function
        self._is_generator = is_generator_function(function)
        self._set_options(options)

    def _set_options(self, options: TaskOptions) -> None:
        self._options = options
        self._returns = _number_of_returns(options, is_generator=self._is_generator)
        self._session: Session | None = None  # the session that _spec is registered with
        self._spec: Any = None
        self._captured_refs: list[ObjectRef[Any]] = []  # refs used by the function, kept alive while it can be called
        self._group: Any = None  # the placement group in which _spec was registered
        self._captured_globals: Any = None  # the program's globals that were pickled with _spec
        self._base: RemoteFunction[P, T] | None = None  # has the same options, except for the name
        self._memoized: Any = None  # with memo=: (session, the function's Memo, the RemoteFunction that calls it)

    def __call__(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Raise TypeError: remote functions are called with `.remote()`."""
        name = self._function.__name__
        raise TypeError(
            f"remote function {name} cannot be called directly: use {name}.remote(...) to run it in a worker, or "
            f"{name}.function(...) to run it in this process"
        )

    @property
    def function(self) -> Callable[P, T]:
        """The undecorated function, which runs in this process when called."""
        return self._function

    def options(self, **given: "Unpack[FunctionKeywords]") -> "RemoteFunction[P, T]":
        """Return a copy of this function with different options: any of those of `zmesh.remote` except `max_calls`.

        Raises:
            ConfigError: An option is unknown or has an invalid value, or the task does not fit in the placement group
                bundle that `scheduling_strategy` selects.
        """
        if "max_calls" in given:
            raise ConfigError("max_calls can only be set in the decorator: @zmesh.remote(max_calls=...)")
        # Programs often call this method for each task. The copy therefore gets a base whose spec it can reuse.
        others: dict[str, Any] = {**given}
        renaming = {"name": others.pop("name")} if "name" in others else None
        variant = self._variant(others) if others else self
        copy = self._copy(variant._options if renaming is None else opts.parse(renaming, variant._options))
        # Without a __qualname__, the base would be named by its repr, and reveal data.
        is_base_safe = renaming is None or (copy._options.name and hasattr(self._function, "__qualname__"))
        if is_base_safe and _is_static(copy._options):
            copy._base = variant._base or variant
        return copy

    def _copy(self, options: TaskOptions) -> "RemoteFunction[P, T]":
        copy: RemoteFunction[P, T] = RemoteFunction.__new__(RemoteFunction)
        copy.__dict__ = vars(self).copy()
        copy._call_signature, copy._pickles = self._call_signature, self._pickles
        copy._set_options(options)
        return copy

    def _variant(self, given: dict[str, Any]) -> "RemoteFunction[P, T]":
        """Return a copy with these options. Later calls with equal options may return the same copy."""
        variant: RemoteFunction[P, T] | None = self._pickles.variant(self._options, given)
        if variant is None:
            variant = self._copy(opts.parse(given, self._options))
            # The cache holds the variant. A reference cycle would keep the refs and actors of a closure alive.
            variant._pickles = weakref.proxy(self._pickles)
            self._pickles.add_variant(self._options, given, variant)
        return variant

    # Any argument may be a ref to a value of its type. The overloads express this for the first three.
    @overload
    def remote(self, *args: P.args, **kwargs: P.kwargs) -> ObjectRef[T]: ...
    @overload
    def remote(self, first: ObjectRef[Any], /, *others: Any, **named: Any) -> ObjectRef[T]: ...
    @overload
    def remote(self, first: Any, second: ObjectRef[Any], /, *others: Any, **named: Any) -> ObjectRef[T]: ...
    @overload
    def remote(self, one: Any, two: Any, third: ObjectRef[Any], /, *others: Any, **named: Any) -> ObjectRef[T]: ...
    def remote(self, *args: Any, **kwargs: Any) -> Any:
        """Submit a task that calls the function. Does not block.

        An ObjectRef passed as an argument is replaced by its value, and the task starts once that is ready. If the ref
        holds an error, the task does not run and fails with the same error. A ref nested in a list or object is passed
        as a ref.

        Arguments larger than 64 KiB in total are passed through shared memory. A `tempfile.NamedTemporaryFile` is
        reopened by its path in the task, which does not delete it.

        Returns:
            An ObjectRef; a list of n refs if `num_returns` is n > 1; None if it is 0; or an ObjectRefGenerator if the
            function is a generator.

        Raises:
            SerializationError: The function or an argument cannot be pickled. The message names the part responsible.
            StoreFullError: Large arguments do not fit in the object store.
            TaskUnschedulableError: `scheduling_strategy` names a node that is not in the mesh.
            TypeError: The arguments do not match the function's signature.
        """
        try:
            signature = self._call_signature
            if kwargs or not signature.min_positional <= len(args) <= signature.max_positional:
                signature.check(getattr(self._function, "__qualname__", repr(self._function)), args, kwargs)
            session = self._session
            captured = self._captured_globals
            if (
                session is None
                or session.closed
                or session.group is not self._group
                or (captured is not None and captured.is_stale())
            ):
                session = auto_init()
                if self._options.memo:  # then `_session` is never set
                    return self._call_memoized(session, args, kwargs)
                self._register(session)
            return session.tasks.submit(self._spec, args, kwargs, self._captured_globals)
        except USER_FACING_ERRORS as error:
            shorten(error)
            raise

    def bind(self, *args: Any, **kwargs: Any) -> "FunctionNode":
        """Return a node of a graph that calls the function when it is executed. See `zmesh.dag`."""
        from zmesh.dag import FunctionNode

        return FunctionNode(self, args, kwargs)

    @functools.cached_property
    def _call_signature(self) -> signatures.CallSignature:
        return signatures.of_function(self._function)

    @functools.cached_property
    def _pickles(self) -> "FunctionCache":
        from zmesh._runtime.session.function_cache import FunctionCache

        return FunctionCache()

    def _call_memoized(self, session: "Session", args: tuple[Any, ...], kwargs: dict[str, Any]) -> ObjectRef[Any]:
        """Return the cached result of an equal call, or submit a task whose result will be cached."""
        if self._memoized is None or self._memoized[0] is not session:
            memo = self.memo()
            self._memoized = session, memo, RemoteFunction(memo, replace(self._options, memo=None))
        _, memo, runner = self._memoized
        ref: ObjectRef[Any] = memo.call(session, args, kwargs, runner.remote)
        return ref

    def memo(self) -> Any:
        """Return the object that caches this function's results, or None if the `memo` option is not set.

        Raises:
            ConfigError: The cache folder is unusable or not configured, or the function is a generator.
        """
        if not self._options.memo:
            return None
        from zmesh._memo.calls import Memo

        if self._returns != 1:
            raise ConfigError(
                f"memo= caches a single result, but {self._function.__qualname__} is a generator: return a list instead"
            )
        return Memo(self._function, opts.memo_folder_of(self._options), self._options.memo_version)

    def _register(self, session: "Session") -> None:
        group, base = session.group, self._base
        if base is None:
            self._spec, self._captured_globals = register_function(
                session, self._function, self._options, self._returns, group, self._captured_globals, self._pickles
            )
        else:
            if not base._is_current(session):
                self._pickles.name = self._pickles.name or self._options.name
                base._register(session)
            captured = base._captured_globals  # first: if another thread replaces both, this one is outdated
            name = self._options.name
            self._spec = base._spec if name == base._options.name else session.tasks.renamed(base._spec, name)
            self._captured_globals = captured
        self._captured_refs = session.tasks.captured(self._spec)
        self._session = session
        self._group = group

    def _is_current(self, session: "Session") -> bool:
        """Return whether registering this function again would give the same spec."""
        return (
            self._session is session
            and self._group is session.group
            and self._pickles.is_current(self._captured_globals)
            and session.tasks.has_current_context(self._spec)
        )

    def __reduce__(self) -> tuple[Any, ...]:
        options = self._options
        if options.memo:
            options = replace(options, memo=opts.memo_folder_of(options))
        if options.runtime_env:
            # Its paths exist only on this machine, so the files themselves must be sent.
            options = replace(options, runtime_env=auto_init().environments.packed(options.runtime_env))
        return RemoteFunction, (self._function, options)

    def __repr__(self) -> str:
        return f"RemoteFunction({self._function.__qualname__})"


def _is_static(options: TaskOptions) -> bool:
    """Return whether a spec with these options depends neither on files nor on the current members of the mesh."""
    is_placed = options.fallback_strategy or options.scheduling_strategy not in (None, "DEFAULT", "SPREAD")
    resources = options.resources
    return not (is_placed or options.runtime_env or (resources and any(map(is_address_resource, resources))))


def _number_of_returns(options: TaskOptions, *, is_generator: bool) -> int:
    returns = options.num_returns
    if returns == "streaming":
        return STREAMING
    if returns is None:
        return STREAMING if is_generator else 1
    assert isinstance(returns, int)
    return returns


@overload
def remote[C](target: type[C], /) -> "ActorClass[C]": ...  # type: ignore[overload-overlap]  # a class is callable, too
@overload
def remote[**P, T](target: Callable[P, T], /) -> RemoteFunction[P, T]: ...
@overload
def remote[**P](
    *, num_returns: int | str | None, **given: "Unpack[RemoteKeywords]"
) -> Callable[[Callable[P, Any]], RemoteFunction[P, Any]]: ...
@overload
def remote(**given: "Unpack[RemoteKeywords]") -> "Decorator": ...
def remote(*args: Any, **given: Any) -> Any:
    """Turn a function into a RemoteFunction, or a class into an ActorClass.

    Use it as `@zmesh.remote`, as `@zmesh.remote(num_cpus=2)`, or as a plain function. The options of tasks are listed
    below, and those of actors under `ActorClass.options`. Passing None selects an option's default.

    A remote function has these members. Calling it directly raises TypeError.

    - `.remote(*args, **kwargs)` submits a task and returns its ObjectRef without blocking.
    - `.options(**options)` returns a copy with different options.
    - `.function` is the undecorated function.

    A function defined in the program's script is sent to the workers together with the global variables that it uses,
    and each task sees the values that they had when it was submitted. See docs/guides/script-variables.md.

    Type checkers infer the result of a call and check its arguments, of which the first three may also be refs. To type
    an actor, decorate its methods with `@zmesh.method` and annotate the handle: `adder: zmesh.actor.ActorProxy[Adder] =
    RemoteAdder.remote()`. mypy ignores class decorators, so write `RemoteAdder = zmesh.remote(Adder)` for it.

    If no node in the mesh can satisfy a task's requirements, the task fails with TaskUnschedulableError after one
    second, unless such a node has left during the program: then it waits for another.

    When a worker dies, only the task that was running uses up an attempt, not those queued in the same worker.
    Tasks with `max_retries=0` or a `timeout` are sent to a worker one at a time, so each costs a round trip.

    Keyword Args:
        num_returns: Number of ObjectRefs that `.remote()` returns: None is returned for 0, a ref for 1, a list of refs
            for more, and an ObjectRefGenerator for "streaming". For a number n other than 1, the function must return n
            values. Default: "streaming" for a generator function, otherwise 1.
        num_cpus: Number of CPUs that the task reserves while it runs, in steps of 1/10,000. Default: 1.
        num_gpus: Number of GPUs that it reserves; `CUDA_VISIBLE_DEVICES` in the worker lists them. Values above 1 must
            be integers. Default: 0.
        memory: Bytes of memory that it reserves. When memory runs out, tasks that use more than they reserved are
            killed first. Default: 0.
        resources: Custom resources that it reserves, as `{name: amount}`. "CPU", "GPU" and "memory" have their own
            options. A name must not contain "@" or start with "env:".
        max_retries: Number of times to retry the task if its worker dies or its result is lost with a node, or -1 for
            no limit. Default: 3.
        oom_retries: Number of times to retry it if it is killed because memory ran out, or -1 for no limit. These
            retries do not count towards `max_retries`, but `max_retries=0` disables them. Default: 1.
        retry_exceptions: True, or a list or tuple of exception classes, to also retry the task if it raises any
            exception, or one of those classes. These retries count towards `max_retries`. Default: False.
        max_calls: Number of calls of this function after which the worker exits. Can be set only in the decorator.
            Default: 0, for no limit.
        name: The task's name in logs and errors. Default: the function's qualified name.
        scheduling_strategy: Where the task runs: "DEFAULT", "SPREAD" (across as many nodes as possible), or a strategy
            from `zmesh.util.scheduling_strategies`. None means "DEFAULT", or the placement group of the submitting task
            if that captures child tasks.
        label_selector: Conditions on the node's labels, as `{label: condition}`. A condition has the form "a", "!a",
            "in(a,b)" or "!in(a,b)". A node without the label satisfies the conditions that start with "!".
        fallback_strategy: Alternative selectors, as `[{"label_selector": {...}}, ...]`. Each is tried in turn once no
            node has satisfied the previous one for a second.
        accelerator_type: A GPU model that the node must have, such as "A100". The task reserves 0.001 of the resource
            `accelerator_type:A100`.
        timeout: Maximum number of seconds that the task may take once it has been sent to a worker, greater than 0. The
            worker is then killed, which counts as a worker death: the task **is retried** unless `max_retries=0`.
            Default: no limit.
        priority: An integer. Tasks with a higher priority start first. Default: 0.
        generator_backpressure: Maximum number of values, at least 1, by which a generator may run ahead of its
            consumer. None (the default) and -1 mean no limit. Ray's `_generator_backpressure_num_objects` is an alias.
        runtime_env: Environment variables, files and packages for the task, in addition to the program's. See
            docs/guides/runtime-env.md.
        memo: A folder or URL in which results are cached, so that an equal call returns the cached result, even in a
            later run of the program. True selects the folder passed to `init(memo=...)`. See docs/guides/caching.md.
        memo_version: A string or integer that is part of the cache key. Change it to recompute the function's results.

    Raises:
        ConfigError: An option is unknown or has an invalid value.
        TypeError: The target is neither a function nor a class.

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
        raise TypeError("@zmesh.remote takes only keyword arguments, for example @zmesh.remote(num_cpus=2)")
    given = opts.translate_ray_options(given)
    options = _check_names(given)
    return lambda target: _make(target, given, options)


def _check_names(given: dict[str, Any]) -> TaskOptions | None:
    """Reject options that neither functions nor classes have. Return TaskOptions if all of them apply to tasks."""
    if all(name in (*opts.VALID, *opts.ALIASES) for name in given):
        return opts.parse(given)
    from zmesh._options import actors as actor_options

    for name in given:
        if name not in (*opts.VALID, *opts.ALIASES, *actor_options.VALID):
            classes = "and for a class: " + ", ".join(actor_options.VALID)
            raise opts.unknown_option(name, "", (*opts.VALID, classes))
    return None


def _make(target: Any, given: dict[str, Any], options: TaskOptions | None = None) -> Any:
    if isinstance(target, type):
        from zmesh import actor

        return actor.make(target, given)
    if isinstance(target, RemoteFunction) or hasattr(target, "remote"):  # also an ActorClass
        raise TypeError(f"{target!r} is already remote: use its .options() method to change its options")
    if not callable(target):
        raise TypeError(f"@zmesh.remote takes a function or a class; got {target!r}")
    if is_coroutine_function(target):
        name = target.__qualname__
        raise ConfigError(
            f"{name} is an async function, which cannot run as a task: wrap it in a regular function that calls "
            "asyncio.run(), or make it a method of an actor class"
        )
    return RemoteFunction(target, options or opts.parse(given))
