"""`@serve.multiplexed`: a replica keeps some of many models, and drops that which was not used for longest."""

import asyncio
import inspect
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import zmesh.serve.home as home
from zmesh.exceptions import ConfigError
from zmesh.serve.batching import PerInstance


class Models:
    """The models that one function has loaded. Event loop only."""

    def __init__(self, load: Callable[..., Any], number_max: int) -> None:
        self._load = load
        self._number_max = number_max
        self._models: OrderedDict[str, asyncio.Future[Any]] = OrderedDict()  # the one used last is at the end

    async def __call__(self, model_id: str) -> Any:
        """Return a model, which is loaded if it is not there."""
        if not isinstance(model_id, str) or not model_id:
            raise ConfigError(f"the ID of a model must be a text, as by serve_multiplexed_model_id, not {model_id!r}")
        if model_id not in self._models:
            while len(self._models) >= self._number_max:
                self._models.popitem(last=False)
            self._models[model_id] = asyncio.ensure_future(self._loaded(model_id))
        self._models.move_to_end(model_id)
        future = self._models[model_id]
        try:
            return await asyncio.shield(future)
        except Exception:
            if self._models.get(model_id) is future:
                del self._models[model_id]
            raise

    async def _loaded(self, model_id: str) -> Any:
        if inspect.iscoroutinefunction(self._load):
            return await self._load(model_id)
        return await home.in_thread(self._load, model_id)


class _Make:
    def __init__(self, number_max: int) -> None:
        self._number_max = number_max

    def __call__(self, load: Callable[..., Any]) -> Models:
        return Models(load, self._number_max)


def multiplexed(function: Callable[..., Any] | None = None, *, max_num_models_per_replica: int = 3) -> Any:
    """Keep what `async def load(self, model_id)` returns. Requests for a model go to the replica that has it.

    Args:
        function: the method that loads a model; a plain `def` runs in a thread.
        max_num_models_per_replica: from 1 on; when another model is loaded, that which was not used for longest goes.

    Example:
        >>> class Translator:
        ...     @serve.multiplexed(max_num_models_per_replica=2)
        ...     async def load(self, model_id):
        ...         return f"model for {model_id}"
        >>> asyncio.run(Translator().load("de"))
        'model for de'
    """
    if not isinstance(max_num_models_per_replica, int) or max_num_models_per_replica < 1:
        raise ConfigError(f"max_num_models_per_replica must be from 1 on, not {max_num_models_per_replica!r}")
    make = _Make(max_num_models_per_replica)
    return PerInstance(function, make) if function is not None else lambda given: PerInstance(given, make)
