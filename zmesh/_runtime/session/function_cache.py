"""Pickles a function once for all its sets of options, as long as nothing that it captures changes."""

import sys
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._base.digest import blake2b
from zmesh._core.records import Siblings
from zmesh._runtime.program import preload
from zmesh._runtime.values import change_detection, serialization
from zmesh._runtime.values.change_detection import Excerpt

CACHED_BYTES_MAX = 1 << 20  # the cache keeps the captured values alive


@dataclass(slots=True)
class PickledFunction:
    """A function as workers receive it."""

    blob: bytes
    digest: bytes
    excerpt: Excerpt
    modules: list[str]  # heavy ones that it refers to
    context: tuple[Any, ...]  # what the pickle depends on beside the excerpt
    siblings: Siblings


class FunctionCache:
    """The latest pickle of one function. Any thread."""

    def __init__(self) -> None:
        self._latest: PickledFunction | None = None
        self._name = ""

    def pickle(self, function: Any, retry_classes: Any, name: str, previous: Excerpt | None) -> PickledFunction:
        """Return the function with the current values of its variables. Raises SerializationError."""
        latest = self._latest
        by_value: set[str] = getattr(sys.modules.get("cloudpickle"), "list_registry_pickle_by_value", set)()
        context = retry_classes, by_value, change_detection.edited_modules()
        if latest is not None and latest.context == context and not latest.excerpt.outdated(exactly=True):
            return latest
        excerpt = Excerpt(previous)
        blob, excerpt.refs = serialization.dumps_function((function, retry_classes), name, excerpt)
        parts = function if isinstance(function, tuple) else (function,)  # of an actor: its class, and a description
        modules = preload.heavy_modules((*parts, *excerpt.used.values()))
        self._name = self._name or name
        pickled = PickledFunction(
            blob, blake2b(blob, digest_size=16).digest(), excerpt, modules, context, Siblings(self._name)
        )
        self._latest = None if excerpt.refs or len(blob) > CACHED_BYTES_MAX else pickled
        return pickled
