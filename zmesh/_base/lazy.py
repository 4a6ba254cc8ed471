"""Defers imports until first use: for the public names of a package (PEP 562), and for the components of an object."""

import functools
import importlib
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    lazy_attribute = functools.cached_property
else:

    class lazy_attribute(functools.cached_property):
        """A `cached_property` that takes no lock. If several threads compute the value, all get the same result."""

        def __get__(self, instance: Any, owner: Any = None) -> Any:
            return self if instance is None else vars(instance).setdefault(self.attrname, self.func(instance))


class Injected:
    """Factories that the runtime needs from the packages built on it, which it must not import.

    zmesh/__init__.py sets them, so every process has them. Each imports its package on the first call.
    """

    detached_records: Callable[[Any], Any]  # takes a session; see `records_of` in _runtime/session/detached.py


def lazy_exports(
    package: str,
    names: Mapping[str, Sequence[str]],
    submodules: Sequence[str] = (),
    requires: Sequence[str] = (),
    advice: Callable[[str], str | None] | None = None,
) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return `__getattr__` and `__dir__` for a package.

    Args:
        package: Its `__name__`.
        names: Maps each module to the names that the package exports from it.
        submodules: Names that are modules of the package.
        requires: Optional dependencies. If one is missing, the error says what to install.
        advice: Returns what to use instead of a name that does not exist, or None.
    """
    origins = {name: module for module, exported in names.items() for name in exported}
    namespace = vars(sys.modules[package])

    def get(name: str) -> Any:
        if name not in origins and name not in submodules:
            instead = advice(name) if advice else None
            raise AttributeError(f"module {package!r} has no attribute {name!r}{f': {instead}' if instead else ''}")
        try:
            module = importlib.import_module(origins.get(name, f"{package}.{name}"))
        except ModuleNotFoundError as error:
            if error.name not in requires:
                raise
            from zmesh._base.extras import missing_package

            raise missing_package(package, str(error.name), install=" ".join(requires)) from None
        value = namespace[name] = getattr(module, name) if name in origins else module
        return value

    return get, lambda: sorted(namespace["__all__"])
