"""Tells the modules of a program from those of Python, zmesh and installed packages."""

import os
import sys
import sysconfig

_PYTHON = tuple(os.path.join(sysconfig.get_path(name), "") for name in ("stdlib", "platstdlib"))
_PACKAGES = ("/site-packages/", "/dist-packages/")  # also of other environments


def is_user_module(module: str) -> bool:
    """Return whether a module belongs to the program. The keys of stored `memo` results depend on the answer."""
    if str(module).partition(".")[0] == "zmesh":
        return False
    if module == "__main__" or module not in sys.modules:
        return True
    path = getattr(sys.modules[module], "__file__", None)
    if not path:
        return False
    return not path.startswith(_PYTHON) and not any(part in path for part in _PACKAGES)
