"""Finds state that the program has, and that neither a copy of variables nor a new import gives to workers."""

import os
import sys
import types
from collections.abc import Iterable
from typing import Any

from zmesh._launch import imports
from zmesh._launch.routes import StaysLocal
from zmesh._options.variables import STATELESS

# The compiled code of these packages has no settings that change results, except those that workers are given.
_STATELESS = {
    *("numpy", "scipy", "pandas", "pyarrow", "polars", "sklearn", "skimage", "matplotlib", "numba", "xgboost"),
    *("lightgbm", "torch", "tokenizers", "PIL", "h5py", "netCDF4", "cftime", "numcodecs", "yaml", "regex", "xxhash"),
    *("psutil", "zmq", "tornado", "msgpack", "lz4", "aiohttp", "markupsafe"),
}
_OF_PROCESS = {"environ", "environb", "tzname", "timezone", "altzone", "daylight"}  # sent anyway
_LIBRARIES = ("CDLL", "PyDLL", "FFI", "Lib")  # classes of ctypes and cffi


def packages_of(modules: Iterable[str]) -> set[str]:
    """Return the top-level packages of these modules, and of what they import."""
    names = set(modules)
    for module in list(names):
        for value in imports.globals_of(module).values():
            if type(value) is types.ModuleType:
                names.add(str(vars(value).get("__name__")))
            elif type(value) is types.FunctionType or issubclass(type(value), type):
                names.add(str(value.__module__))
            if type(value) is types.FunctionType and imports.is_own(value.__module__):
                names.update(name for name in value.__code__.co_names if name in sys.modules)
    return {name.partition(".")[0] for name in names}


def check_compiled(packages: set[str]) -> None:
    """Raise StaysLocal if one of these packages has compiled code, whose state cannot be examined."""
    suspects = packages - _STATELESS - {*os.environ.get(STATELESS, "").replace(",", " ").split()}
    for module in imports.modules():
        if (package := module.partition(".")[0]) in suspects:
            values = imports.globals_of(module)
            has_library = any(type(value).__name__ in _LIBRARIES for value in values.values())
            if has_library or str(values.get("__file__")).endswith(".so"):
                raise StaysLocal(_lacking(package))
    if "ctypes" in suspects & packages_of(imports.own_modules()):
        raise StaysLocal(_lacking("ctypes"))


def _lacking(package: str) -> str:
    return (
        f"its workers would lack the state of the compiled code in {package}: if it has none, set {STATELESS}={package}"
    )


def check_standard_library() -> None:
    """Raise StaysLocal if a function or a public variable of a standard module has changed.

    What a package puts there counts only if the program imports that package itself, as one does to apply a patch.
    """
    sources = packages_of(imports.own_modules()) - {"IPython", "zmesh"} | sys.stdlib_module_names
    for module in list(sys.modules):
        before = imports.at_import(module)
        if before is None or module.partition(".")[0] not in sys.stdlib_module_names:
            continue
        for name, value in imports.changed_since_import(module, imports.globals_of(module)).items():
            if name in _OF_PROCESS or (name.startswith("_") and not callable(before.get(name))):
                continue
            if any(_package_of(part) in sources for part in imports.new_parts(module, name, value) or [value]):
                raise StaysLocal(f"its workers would lack the program's change to `{module}.{name}`")


def _package_of(value: Any) -> str:
    value = value.__func__ if type(value) is types.MethodType else value
    if type(value) is types.FunctionType:  # a wrapper has the `__module__` of what it wraps
        return str(value.__globals__.get("__name__")).partition(".")[0]
    return str((value if issubclass(type(value), type) else type(value)).__module__).partition(".")[0]
