"""Creates the modules `ray` and `ray.*`. Each is a view of the zmesh module of that name, plus the names in `_table`.

They are views rather than aliases because an import sets each module as an attribute of its parent, and libraries set
attributes of Ray's modules. Neither may change zmesh.
"""

import importlib
import importlib.util
import pkgutil
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from zmesh._base.ray_variants import VARIANTS
from zmesh._runtime.program import ray_mode
from zmesh.as_ray._table import ADVICE, ATTRIBUTES, MODULES, NAMES

_MISSING = object()


def _homes(name: str) -> tuple[str, ...]:
    """Return the zmesh modules in which the names of one of Ray's modules are looked up."""
    if name in MODULES:
        return MODULES[name]
    home = "zmesh" + name.removeprefix("ray")
    try:
        return (home,) if home in sys.modules or importlib.util.find_spec(home) else ()
    except ModuleNotFoundError:  # its parent is missing, or is not a package
        return ()


def _exists(name: str) -> bool:
    return any(f"{known}.".startswith(f"{name}.") for known in (*NAMES, *MODULES)) or bool(_homes(name))


def _absent(name: str) -> str:
    """Return the message for a name that Ray may have but zmesh does not."""
    known = max((prefix for prefix in ADVICE if name.startswith(prefix)), key=len)
    return f"zmesh is standing in for Ray and has no {name}: {ADVICE[known]}"


class View(ModuleType):
    """One of Ray's modules."""

    def __getattr__(self, name: str) -> Any:
        value = self._find(name)
        if value is _MISSING:
            raise AttributeError(_absent(f"{self.__name__}.{name}"))
        vars(self)[name] = value
        return value

    def _find(self, name: str) -> Any:
        path = f"{self.__name__}.{name}"
        if name in NAMES.get(self.__name__, ()):
            return pkgutil.resolve_name(NAMES[self.__name__][name])
        if name.startswith("__") and name != "__all__":
            return _MISSING
        for home in _homes(self.__name__):
            value = getattr(importlib.import_module(home), name, _MISSING)
            if value is not _MISSING and not (isinstance(value, ModuleType) and _exists(path)):
                return value
        if name == "__all__":  # `import *` would otherwise take only the names that have been looked up so far
            return [one for one in dir(self) if not one.startswith("_")]
        return importlib.import_module(path) if name.isidentifier() and _exists(path) else _MISSING

    def __setattr__(self, name: str, value: Any) -> None:
        # `ray.util.placement_group` is a module in an import statement, but a function as an attribute.
        homes = _homes(self.__name__) if isinstance(value, View) else ()
        if not any(callable(getattr(sys.modules.get(home), "__dict__", {}).get(name)) for home in homes):
            super().__setattr__(name, value)

    def __dir__(self) -> list[str]:
        inherited = [name for home in _homes(self.__name__) for name in dir(importlib.import_module(home))]
        return sorted({*vars(self), *NAMES.get(self.__name__, ()), *inherited})

    def __reduce__(self) -> tuple[Any, ...]:
        return importlib.import_module, (self.__name__,)


class Finder:
    """Finds and creates the submodules of `ray`."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return a spec for each of Ray's modules that zmesh provides.

        Raises:
            ModuleNotFoundError: An import statement names any other. `importlib.util.find_spec` gets None instead.
        """
        if not name.startswith("ray."):
            return None
        if _exists(name):
            return ModuleSpec(name, self, origin="zmesh", is_package=True)  # type: ignore[arg-type]
        caller = sys._getframe(1).f_back
        if caller is not None and caller.f_code.co_name == "_find_and_load_unlocked":
            raise ModuleNotFoundError(_absent(name))  # with name=, `from ray import x` would replace the message
        return None

    def create_module(self, spec: ModuleSpec) -> View:
        """Return an empty view."""
        return View(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        """Import the modules behind a view, so that a missing extra fails the import, and register variants."""
        for home in _homes(module.__name__):
            importlib.import_module(home)
        for target, attributes in ATTRIBUTES.get(module.__name__, {}).items():
            cls = pkgutil.resolve_name(target)
            for name, source in attributes.items():
                VARIANTS[f"{cls.__qualname__}.{name}"] = pkgutil.resolve_name(source)


def install() -> None:
    """Turn the module `ray`, which is being imported, into a view."""
    ray_mode.stand_in()  # the directory on the path may belong to another installation of zmesh
    finder = Finder()
    sys.meta_path[:] = [finder, *(other for other in sys.meta_path if not isinstance(other, Finder))]
    module = sys.modules["ray"]  # keep the object: a lazy importer may have handed it out already
    del vars(module)["install"]
    module.__path__ = []
    module.__class__ = View
    finder.exec_module(module)
