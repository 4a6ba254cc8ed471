"""Keyword arguments and decorators of the public API, for type checkers. It is never imported at run time."""

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, Literal, Protocol, TypedDict, overload

from zmesh.serve.config import AutoscalingConfig, LoggingConfig, ProxyLocation


class ReplicaKeywords(TypedDict, total=False):
    """The deployment options that `serve.run` also accepts; see DeploymentOptions."""

    num_replicas: int | Literal["auto"] | None
    ray_actor_options: Mapping[str, Any] | None
    max_ongoing_requests: int | None
    max_queued_requests: int
    backpressure_config: Mapping[str, float] | None
    user_config: object
    autoscaling_config: AutoscalingConfig | Mapping[str, Any] | None
    health_check_period_s: float
    health_check_timeout_s: float
    graceful_shutdown_timeout_s: float
    graceful_shutdown_wait_loop_s: float
    max_constructor_retry_count: int
    rolling_update_percentage: float | None
    max_replicas_per_node: int | None
    placement_group_bundles: Sequence[Mapping[str, float]] | None
    placement_group_strategy: Literal["PACK", "SPREAD", "STRICT_PACK", "STRICT_SPREAD"] | None
    idempotent: bool
    max_surge_percent: float | None
    num_cpus: float | None
    version: str | None


class DeploymentKeywords(ReplicaKeywords, total=False):
    """The options of `serve.deployment` and `Deployment.options`."""

    name: str
    logging_config: LoggingConfig | Mapping[str, Any] | None


class HandleKeywords(TypedDict, total=False):
    """The options of `DeploymentHandle.options`, except `stream`."""

    method_name: str
    multiplexed_model_id: str
    session_id: str
    hedge: bool
    request_serialization: str
    response_serialization: str
    _by_reference: bool
    _prefer_local_routing: bool


class StartKeywords(TypedDict, total=False):
    """The Ray options that `serve.start` accepts."""

    detached: bool
    logging_config: LoggingConfig | Mapping[str, Any] | None
    proxy_location: ProxyLocation | str | None


class Batched[Result](Protocol):
    """A function decorated with `@serve.batch`, which is called with single values."""

    def __call__(self, *args: Any, **kwargs: Any) -> Result: ...
    def set_max_batch_size(self, size: int) -> None: ...
    def set_batch_wait_timeout_s(self, seconds: float) -> None: ...


class BatchDecorator(Protocol):
    """The result of `serve.batch(...)`."""

    @overload
    def __call__[T](self, function: Callable[..., Awaitable[Sequence[T]]], /) -> Batched[Coroutine[Any, Any, T]]: ...
    @overload
    def __call__[T](self, function: Callable[..., AsyncIterator[Sequence[T]]], /) -> Batched[AsyncIterator[T]]: ...
    @overload
    def __call__(self, function: Callable[..., object], /) -> Batched[Any]: ...


class ModelLoader[Result](Protocol):
    """A function decorated with `@serve.multiplexed`."""

    def __call__(self, model_id: str) -> Coroutine[Any, Any, Result]: ...


class MultiplexDecorator(Protocol):
    """The result of `serve.multiplexed(...)`."""

    @overload
    def __call__[T](self, function: Callable[..., Awaitable[T]], /) -> ModelLoader[T]: ...
    @overload
    def __call__[T](self, function: Callable[..., T], /) -> ModelLoader[T]: ...


class IngressDecorator(Protocol):
    """The result of `serve.ingress(...)`."""

    @overload
    def __call__[T](self, cls: type[T]) -> type[T]: ...
    @overload
    def __call__(self, cls: None = None) -> type[Any]: ...
