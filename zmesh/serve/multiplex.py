"""`@serve.multiplexed`: each replica caches a few of many models, and evicts the least recently used."""

import asyncio
import inspect
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, overload

from zmesh._base.validation import as_integer
from zmesh.exceptions import ConfigError
from zmesh.serve._routing import event_loop
from zmesh.serve.batching import PerInstance

if TYPE_CHECKING:
    from zmesh.serve._types import ModelLoader, MultiplexDecorator

_loading: ContextVar["ModelCache | None"] = ContextVar("loading", default=None)  # the cache for which this task loads


class ModelCache:
    """An LRU cache of the models that one function has loaded. Use it only from the event loop."""

    def __init__(self, load: Callable[..., Any], number_max: int) -> None:
        self._load = load
        self._number_max = number_max
        self._models: OrderedDict[str, asyncio.Future[Any]] = OrderedDict()  # most recently used last

    async def __call__(self, model_id: str) -> Any:
        """Return a model, loading it if it is not cached."""
        if not isinstance(model_id, str) or not model_id:
            raise ConfigError(
                f"the model ID must be a non-empty string; got {model_id!r}. Set it with the header "
                "serve_multiplexed_model_id or with handle.options(multiplexed_model_id=...)"
            )
        while model_id not in self._models:
            if self._make_room():
                self._models[model_id] = asyncio.ensure_future(self._load_model(model_id))
            else:
                await asyncio.wait(self._models.values(), return_when=asyncio.FIRST_COMPLETED)
        self._models.move_to_end(model_id)
        return await asyncio.shield(self._models[model_id])

    def _make_room(self) -> bool:
        """If the cache is full, evict a loaded model. Return whether another load may start.

        A load that requests a second model may exceed the limit, because it would otherwise wait for itself.
        """
        for model_id in [model_id for model_id, future in self._models.items() if future.done()]:
            if len(self._models) >= self._number_max:
                del self._models[model_id]
        return len(self._models) < self._number_max or _loading.get() is self

    async def _load_model(self, model_id: str) -> Any:
        _loading.set(self)
        try:
            if inspect.iscoroutinefunction(self._load):
                return await self._load(model_id)
            return await event_loop.in_thread(self._load, model_id)
        except BaseException:
            del self._models[model_id]
            raise


class _Factory:
    """Creates the ModelCache of a function."""

    def __init__(self, number_max: int) -> None:
        self._number_max = number_max

    def __call__(self, load: Callable[..., Any]) -> ModelCache:
        return ModelCache(load, self._number_max)


@overload
def multiplexed[T](
    function: Callable[..., Awaitable[T]], *, max_num_models_per_replica: int = ...
) -> "ModelLoader[T]": ...
@overload
def multiplexed[T](function: Callable[..., T], *, max_num_models_per_replica: int = ...) -> "ModelLoader[T]": ...
@overload
def multiplexed(function: None = None, *, max_num_models_per_replica: int = ...) -> "MultiplexDecorator": ...
def multiplexed(function: Callable[..., Any] | None = None, *, max_num_models_per_replica: int = 3) -> Any:
    """Cache the models that a method such as `async def load(self, model_id)` returns.

    Requests for the same model are routed to the same replica, as long as it has a free slot.

    Args:
        function: The method that loads a model. A synchronous method runs in a thread.
        max_num_models_per_replica: Size of the cache, at least 1. The least recently used model is evicted first.
            Models that are loading count too, so further loads wait for them.

    Raises:
        ConfigError: `max_num_models_per_replica` is not a positive integer.

    Example:
        >>> class Translator:
        ...     @serve.multiplexed(max_num_models_per_replica=2)
        ...     async def load(self, model_id):
        ...         return f"model for {model_id}"
        >>> asyncio.run(Translator().load("de"))
        'model for de'
    """
    max_num_models_per_replica = as_integer("max_num_models_per_replica", max_num_models_per_replica)
    factory = _Factory(max_num_models_per_replica)
    return PerInstance(function, factory) if function is not None else lambda decorated: PerInstance(decorated, factory)
