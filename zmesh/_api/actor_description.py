"""Inspects an actor class for what its handles need to know, so that a caller never has to import the class."""

import inspect
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._base.own_work import is_own_work
from zmesh._base.user_modules import is_zmesh_module
from zmesh._options import arguments as signatures
from zmesh._options.actors import ASYNC_CONCURRENCY, ActorOptions, MethodOptions
from zmesh._options.arguments import CallSignature
from zmesh.exceptions import ConfigError

OPTIONS_ATTRIBUTE = "__zmesh_method__"  # where `@zmesh.method` stores its options on a function
BUILT_IN_METHODS = ("__zmesh_ready__", "__zmesh_call__", "__zmesh_terminate__")  # every actor has these


@dataclass(slots=True, frozen=True)
class Description:
    """What a handle needs to know to call its actor. It is pickled with each handle.

    Attributes:
        name: The name of the class.
        methods: Maps each method name to (options, whether it is a generator, signature).
        ordered: Whether the actor runs one call at a time.
        max_task_retries: As in the actor's options.
        max_pending_calls: As in the actor's options.
        groups: The names of the actor's concurrency groups.
        is_internal: Whether it is one of zmesh's async actors, whose calls end when nobody awaits them any more.
        own_work: The methods that monitoring leaves out.
        service: What the user knows an actor of zmesh's own as, or ""; see `own_work`.
    """

    name: str
    methods: dict[str, tuple[MethodOptions, bool, CallSignature]]
    ordered: bool
    max_task_retries: int
    max_pending_calls: int
    groups: tuple[str, ...]
    is_internal: bool = False
    own_work: tuple[str, ...] = ()
    service: str = ""


def _methods_of(cls: type[Any], groups: tuple[str, ...]) -> tuple[bool, dict[str, Any]]:
    """Return whether a class has async methods, and `Description.methods`."""
    methods = {name: (MethodOptions(), False, signatures.ANY) for name in BUILT_IN_METHODS}
    is_async = False
    for name in dir(cls):
        function = getattr(cls, name, None)
        if not callable(function) or (name.startswith("__") and name in vars(object)) or inspect.isclass(function):
            continue
        is_async = is_async or inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
        streams = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
        method_options: MethodOptions = getattr(function, OPTIONS_ATTRIBUTE, MethodOptions())
        check_group(method_options, groups, f"{cls.__name__}.{name}")
        methods[name] = (method_options, streams, signatures.of_method(cls, name))
    # Make equal entries identical. A pickle stores each object once, so handles of large classes stay cheap to send.
    distinct: dict[Any, Any] = {}
    for name, (method_options, streams, signature) in methods.items():
        entry = distinct.setdefault(method_options, method_options), streams, distinct.setdefault(signature, signature)
        methods[name] = distinct.setdefault(entry, entry)
    return is_async, methods


def describe(cls: type[Any], options: ActorOptions) -> tuple[bool, Description]:
    """Return whether the actor has async methods, and the Description for its handles."""
    groups = tuple(options.concurrency_groups or ())
    is_async, methods = _methods_of(cls, groups)
    concurrency = options.max_concurrency or (ASYNC_CONCURRENCY if is_async else 1)
    ordered = concurrency == 1 and not groups
    is_internal = is_async and any(is_zmesh_module(str(base.__module__)) for base in cls.__mro__)
    own_work = [name for name in methods if is_own_work(cls) or is_own_work(getattr(cls, name, None))]
    description = Description(
        cls.__qualname__,
        methods,
        ordered,
        options.max_task_retries,
        options.max_pending_calls,
        groups,
        is_internal,
        ("__zmesh_ready__", "__zmesh_terminate__", *own_work),
        getattr(cls, "__zmesh_service__", "") if is_own_work(cls) else "",
    )
    return is_async, description


def check_group(options: MethodOptions, groups: tuple[str, ...], name: str) -> None:
    """Raise ConfigError if the method called `name` uses a concurrency group that its class does not define."""
    if options.concurrency_group and options.concurrency_group not in groups:
        defined = ", ".join(groups) or "none"
        raise ConfigError(
            f"{name}: unknown concurrency group {options.concurrency_group!r}; the class defines: {defined}. "
            "Define groups with @zmesh.remote(concurrency_groups={...})"
        )
