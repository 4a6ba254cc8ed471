"""Tells the code of a program from that of Python, zmesh and installed packages."""

import functools
import os
import sys

# The compiler's functions for annotations. The closure of a class's holds the very namespace of that class.
ANNOTATORS = ("__annotate__", "__annotate_func__")
_ZMESH = os.path.join(os.path.dirname(os.path.dirname(__file__)), "")
_ENVIRONMENT = tuple(os.path.join(path, "") for path in {sys.prefix, sys.base_prefix, sys.exec_prefix})


def is_installed(path: str) -> bool:
    """Return whether a file belongs to an installed package, also of another environment."""
    return "/site-packages/" in path or "/dist-packages/" in path


def is_in_environment(module: str, path: object) -> bool:
    """Return whether a module's file comes with this Python environment or with zmesh, so that every host has it."""
    return isinstance(path, str) and (
        path.startswith(_ENVIRONMENT) or (module.startswith("zmesh.") and path.startswith(_ZMESH))
    )


def is_user_file(path: str) -> bool:
    """Return whether a file belongs to the program."""
    return not (path.startswith(_ZMESH) or _is_of_library(path))


def is_python_or_zmesh(package: str) -> bool:
    """Return whether a top-level module or package is zmesh, or belongs to the standard library."""
    return package in sys.stdlib_module_names or package == "zmesh"


def is_zmesh_module(module: str) -> bool:
    """Return whether a module belongs to zmesh or its command, unlike a user's `zmesh_utils`."""
    return module.partition(".")[0] in ("zmesh", "zmesh_cli")


def is_user_module(module: str) -> bool:
    """Return whether a module belongs to the program. The keys of stored `memo` results depend on the answer."""
    if str(module).partition(".")[0] == "zmesh":
        return False
    if module == "__main__" or module not in sys.modules:
        return True
    path = getattr(sys.modules[module], "__file__", None)
    return bool(path and not _is_of_library(path))


def _is_of_library(path: str) -> bool:
    return is_installed(path) or path.startswith(_python_directories())


@functools.cache
def _python_directories() -> tuple[str, ...]:
    import sysconfig

    return tuple(os.path.join(sysconfig.get_path(name), "") for name in ("stdlib", "platstdlib"))
