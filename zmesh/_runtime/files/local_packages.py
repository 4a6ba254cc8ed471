"""Finds the files of distributions that the program has installed from paths which other hosts lack."""

import glob
import importlib.util
import os

from zmesh._base.user_modules import is_installed
from zmesh._runtime.host import packages
from zmesh._runtime.share.settings import Share

_NOT_PACKAGES = ("docs", "examples", "test", "tests")  # beside the packages, if a project has no `src` directory


def paths_to_send(names: list[str], share: Share | None) -> list[str]:
    """Return the metadata directories and top-level modules of these distributions, if they are installed.

    Args:
        share: Modules in its directories are left out, so that they find the files around them.
    """
    installed = packages.installed()
    distributions = [installed[name] for name in names if name in installed]
    modules = [path for distribution in distributions for path in _modules(distribution)]
    modules = [path for path in modules if is_installed(path) or not (share and share.contains(path))]
    return list(dict.fromkeys([*(distribution.path for distribution in distributions), *modules]))


def _modules(distribution: packages.Distribution) -> list[str]:
    paths: list[str] = []
    for name in sorted({module.partition(".")[0] for module in packages.modules_of(distribution.path)}):
        if (spec := importlib.util.find_spec(name)) is not None:
            paths += filter(os.path.exists, spec.submodule_search_locations or [spec.origin or ""])
    # An editable installation may name only the directory that it adds to the import path.
    if not paths:
        for directory in packages.added_paths(distribution.path):
            found = map(os.path.dirname, glob.glob(os.path.join(glob.escape(directory), "*", "__init__.py")))
            paths += sorted(path for path in found if os.path.basename(path) not in _NOT_PACKAGES)
    return paths
