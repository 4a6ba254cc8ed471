"""Describes what a library may change in a Python process. As a script, it describes one that has imported `argv`."""

import builtins
import copyreg
import faulthandler
import gc
import importlib
import json
import logging
import os
import resource
import signal
import sys
import threading
import types
import warnings


def origin(value):
    """Describe a function, class or module in a way that is equal in all processes, unless it has been replaced."""
    if isinstance(value, types.ModuleType):
        return "module" if sys.modules.get(value.__name__) is value else "substitute"
    function = value.__func__ if isinstance(value, types.MethodType | classmethod | staticmethod) else value
    if isinstance(function, types.FunctionType):
        return f"{os.path.basename(function.__code__.co_filename)}:{function.__code__.co_name}"
    named = value if isinstance(value, type | types.BuiltinFunctionType) else type(value)
    return named.__name__


def standard_modules():
    names = (name for name in sys.modules.copy() if name.partition(".")[0] in sys.stdlib_module_names)
    return [name for name in names if getattr(sys.modules[name], "__name__", "") == name]


def modules_to_import():
    """Return what a plain process must import to be comparable. Some packages change the standard library too."""
    return [*standard_modules(), *sys.modules.keys() & {"typing_extensions", "numpy", "fastapi", "requests", "urllib3"}]


def describe():
    """Return {name: description} of the standard library's functions and of the settings of the process."""
    state = {}
    for module in standard_modules():
        for name, value in vars(sys.modules[module]).copy().items():
            if callable(value) and module in ("bz2", "tarfile", "tokenize") and name.endswith("_open"):
                continue  # another name of `open`, as it was at their import
            if callable(value) or isinstance(value, types.ModuleType):
                state[f"{module}.{name}"] = origin(value)
            if isinstance(value, type) and value.__module__ == module:
                members = vars(value).copy().items()
                state |= {f"{module}.{name}.{key}": origin(member) for key, member in members if callable(member)}
    os.umask(umask := os.umask(0o077))
    settings = {
        "builtins": sorted(vars(builtins)),
        "copyreg": sorted(cls.__name__ for cls in copyreg.dispatch_table),
        "faulthandler": faulthandler.is_enabled(),
        "gc.callbacks": [*map(origin, gc.callbacks)],
        "gc.disable": gc.isenabled(),
        "gc.freeze": gc.get_freeze_count() > 1000,
        "gc.set_threshold": gc.get_threshold(),
        "logging.root": (logging.root.level, [*map(origin, logging.root.handlers)]),
        "os.environ": origin(os.environ),
        "os.umask": umask,
        "RLIMIT_NOFILE": resource.getrlimit(resource.RLIMIT_NOFILE),
        "sys.meta_path": [*map(origin, sys.meta_path)],
        "sys.path_hooks": [*map(origin, sys.path_hooks)],
        "sys.setprofile": origin(sys.getprofile()),
        "sys.setrecursionlimit": sys.getrecursionlimit(),
        "sys.setswitchinterval": sys.getswitchinterval(),
        "sys.settrace": origin(sys.gettrace()),
        "threading.stack_size": threading.stack_size(),
        "warnings.filters": sorted(map(str, warnings.filters)),
        **{f"sys.{name}": origin(getattr(sys, name)) for name in ("stdin", "stdout", "stderr")},
        **{
            number.name: origin(handler) if callable(handler := signal.getsignal(number)) else str(handler)
            for number in signal.Signals
        },
    }
    return state | {name: repr(value) for name, value in settings.items()}


if __name__ == "__main__":
    for name in sys.argv[1:]:
        importlib.import_module(name)
    print(json.dumps(describe()))
