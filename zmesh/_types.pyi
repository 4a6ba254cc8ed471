"""Types that describe the decorators to type checkers. This module does not exist at run time.

An ObjectRef is accepted in place of a value among the first positional arguments. The type system cannot express this
for keyword arguments, so there a type checker requires the value.
"""

from collections.abc import Callable, Coroutine, Mapping, Sequence
from os import PathLike
from typing import Any, Protocol, TypedDict, Unpack, overload

from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.actor import ActorClass
from zmesh.remote_function import RemoteFunction

class MapOptions(TypedDict, total=False):
    """The keyword arguments of `map`."""

    chunksize: int | None
    buffersize: int | None
    progress: bool

class _SchedulingKeywords(TypedDict, total=False):
    num_cpus: float | None
    num_gpus: float | None
    memory: float | None
    resources: Mapping[str, float] | None
    accelerator_type: str | None
    scheduling_strategy: object
    label_selector: Mapping[str, str] | None
    fallback_strategy: Sequence[Mapping[str, Mapping[str, str]]] | None
    priority: int | None
    runtime_env: Mapping[str, Any] | None
    name: str | None
    placement_group: object
    placement_group_bundle_index: int | None
    placement_group_capture_child_tasks: bool | None
    enable_task_events: bool | None
    _labels: object
    _metadata: object

class _CallKeywords(TypedDict, total=False):
    retry_exceptions: bool | Sequence[type[BaseException]] | None
    generator_backpressure: int | None
    _generator_backpressure_num_objects: int | None

class _TaskKeywords(_SchedulingKeywords, _CallKeywords, total=False):
    max_retries: int | None
    oom_retries: int | None
    timeout: float | None
    memo: bool | str | PathLike[str] | None
    memo_version: str | int | None

class FunctionKeywords(_TaskKeywords, total=False):
    """The keyword arguments of `RemoteFunction.options`."""

    num_returns: int | str | None

class ActorKeywords(_SchedulingKeywords, total=False):
    """The keyword arguments of `ActorClass.options`."""

    max_restarts: int | None
    max_task_retries: int | None
    max_concurrency: int | None
    max_pending_calls: int | None
    namespace: str | None
    get_if_exists: bool | None
    lifetime: str | None
    checkpoint: object
    checkpoint_s: float | None
    allow_out_of_order_execution: bool | None
    enable_tensor_transport: bool | None

class RemoteKeywords(_TaskKeywords, ActorKeywords, total=False):
    """The keyword arguments of `remote`, except `num_returns`, which has its own overload."""

    max_calls: int | None
    concurrency_groups: Mapping[str, int] | None

class MethodKeywords(_CallKeywords, total=False):
    """The keyword arguments of `method` and `ActorMethod.options`."""

    num_returns: int | str | None
    concurrency_group: str | None
    max_task_retries: int | None
    name: str
    enable_task_events: bool | None

class Decorator(Protocol):
    """The decorator that `remote` returns when it is called with options."""

    @overload
    def __call__[C](self, target: type[C], /) -> ActorClass[C]: ...  # type: ignore[overload-overlap]  # a class is callable
    @overload
    def __call__[**P, T](self, target: Callable[P, T], /) -> RemoteFunction[P, T]: ...

class Method[**P, Result]:
    """A method decorated with `@zmesh.method`: called directly inside the actor, and with `.remote()` elsewhere."""

    def __get__(self, instance: object, owner: Any = None) -> Method[P, Result]: ...
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Result: ...
    def options(self, **given: Unpack[MethodKeywords]) -> Method[P, Result]: ...
    @overload
    def remote[Value](
        self: Method[P, Coroutine[Any, Any, Value]], *args: P.args, **kwargs: P.kwargs
    ) -> ObjectRef[Value]: ...
    @overload
    def remote(self, *args: P.args, **kwargs: P.kwargs) -> ObjectRef[Result]: ...
    @overload
    def remote(self, first: ObjectRef[Any], /, *others: Any, **named: Any) -> ObjectRef[Result]: ...
