"""Finds the files of distributions that the program has installed from paths which other hosts lack."""

import importlib.util
import os
import sys

from zmesh._runtime.host import packages
from zmesh._runtime.program.files import is_below, is_installed


def paths_to_send(names: list[str], root: str) -> list[str]:
    """Return the metadata directories and top-level modules of these distributions, if they are installed.

    Args:
        root: The directory that hosts get anyway, or "". Modules that tasks can import from its copy are left out, so
            that they find the files around them.
    """
    installed, paths = packages.installed(), []
    for distribution in (installed[name] for name in names if name in installed):
        paths.append(distribution.path)
        for module in sorted({name.partition(".")[0] for name in packages.modules_of(distribution.path)}):
            spec = importlib.util.find_spec(module)
            found = [] if spec is None else spec.submodule_search_locations or [spec.origin or ""]
            paths += [path for path in found if os.path.exists(path) and not _is_in_copy(path, root)]
    return list(dict.fromkeys(paths))


def _is_in_copy(path: str, root: str) -> bool:
    return bool(root) and is_below(path, root) and not is_installed(path) and os.path.dirname(path) in (root, *sys.path)
