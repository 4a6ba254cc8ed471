"""Caches a function's pickle across `.options()` variants, until a value that the function captures changes."""

import sys
from collections.abc import Hashable
from typing import Any

from zmesh._base.bounded import BoundedDict
from zmesh._base.dataclass import dataclass
from zmesh._base.digest import blake2b
from zmesh._core.records import Siblings
from zmesh._runtime.program import preload
from zmesh._runtime.values import change_detection, serialization
from zmesh._runtime.values.change_detection import CapturedGlobals

VARIANTS_MAX = 16  # the number of option sets for which a copy of the remote function is cached
_SCALARS = frozenset((type(None), bool, int, float, str))


@dataclass(slots=True)
class PickledFunction:
    """A pickled function, with the data needed to tell whether the pickle is still up to date."""

    blob: bytes
    digest: bytes
    captured: CapturedGlobals
    modules: list[str]  # the slow-to-import packages that the function uses
    retry_classes: Any
    # The modules that were registered for pickling by value, and the edited modules. The pickle is invalid once either
    # set changes.
    context: tuple[Any, ...]
    siblings: Siblings


class FunctionCache:
    """The latest pickle of one function, and the variants that `.options()` has made of it. Thread-safe."""

    def __init__(self) -> None:
        self._latest: PickledFunction | None = None
        self._variants: BoundedDict[Hashable, tuple[object, Any]] = BoundedDict(VARIANTS_MAX)
        # The task name under which the function was first pickled. Failures of the function on each host are tracked
        # under this name, even if later tasks are renamed.
        self.name = ""

    def variant(self, options: object, given: dict[str, Any]) -> Any:
        """Return the copy of the remote function in which `given` overrides `options`, or None if it is not cached."""
        _, variant = self._variants.get(_variant_key(options, given), (None, None))
        return variant

    def add_variant(self, options: object, given: dict[str, Any], variant: Any) -> None:
        """Cache a copy of the remote function until the function is pickled again, if its options allow that."""
        key = _variant_key(options, given)
        if key is not None:
            self._variants[key] = options, variant  # holding `options` keeps its id() from being reused

    def is_current(self, captured: CapturedGlobals | None) -> bool:
        """Return whether `captured` belongs to the cached pickle, and that pickle is still up to date."""
        latest = self._latest
        if latest is None or latest.captured is not captured:
            return False
        return latest.context == _context() and not (
            latest.captured.has_edited_function() or latest.captured.outdated()
        )

    def pickle(self, function: Any, retry_classes: Any, name: str, previous: CapturedGlobals | None) -> PickledFunction:
        """Pickle a function, or reuse the cached pickle if no captured value changed. May raise SerializationError."""
        latest = self._latest
        if latest is not None and latest.retry_classes == retry_classes and self.is_current(latest.captured):
            return latest
        self._variants.clear()  # they would keep old captured values, or the refs of the new pickle, alive
        context, captured = _context(), CapturedGlobals(previous)
        blob, captured.refs = serialization.dumps_function((function, retry_classes), name, captured)
        # An actor definition is a tuple that holds its class and a description.
        parts = function if isinstance(function, tuple) else (function,)
        modules = preload.heavy_modules((*parts, *captured.used.values()))
        self.name = self.name or name
        pickled = PickledFunction(
            blob,
            blake2b(blob, digest_size=16).digest(),
            captured,
            modules,
            retry_classes,
            context,
            Siblings(self.name),
        )
        self._latest = None if captured.refs else pickled
        return pickled


def _variant_key(options: object, given: dict[str, Any]) -> Hashable:
    """Return a cache key for the given options, or None if they are mutable or depend on the working directory."""
    types = tuple(map(type, given.values()))  # True equals 1, but only one of them may be a valid option
    return (id(options), types, *given.items()) if _SCALARS.issuperset(types) and "memo" not in given else None


def _context() -> tuple[Any, ...]:
    by_value: set[str] = getattr(sys.modules.get("cloudpickle"), "list_registry_pickle_by_value", set)()
    return by_value, change_detection.edited_modules()
