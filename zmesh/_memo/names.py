"""The paths by which cache keys name zmesh's own classes and functions, wherever those are defined today.

Those in `names.txt` have the path that it gives. Any other has its stable name, or else its module and name. Neither
changes when it moves, as long as `zmesh._moved` has a row for that.
"""

import functools
import sys
import types
from pathlib import Path

from zmesh import stored
from zmesh._moved import current_name, hashed_name


def is_own(definition: type | types.FunctionType) -> bool:
    """Return whether a class or function is defined at the top level of one of zmesh's modules."""
    module, name = str(definition.__module__), definition.__qualname__
    return module.partition(".")[0] == "zmesh" and getattr(sys.modules.get(module), name, None) is definition


@functools.cache
def path_of(definition: type | types.FunctionType) -> tuple[str, str]:
    """Return the (module, name) by which a top-level class is hashed. Of a function, only the name is hashed."""
    module, name = definition.__module__, definition.__qualname__
    if module == "zmesh":  # it has set its public path as its module
        return module, name
    if listed := _listed_paths().get((module, name)):
        return listed
    return "zmesh", stored.stable_name(definition) or hashed_name(module, name)


@functools.cache
def _listed_paths() -> dict[tuple[str, str], tuple[str, str]]:
    """Return {current (module, name): hashed (module, name)}."""
    paths = {}
    for line in Path(__file__).with_suffix(".txt").read_text().splitlines():
        if not line.startswith("#"):
            modules, *names = line.split()
            module, _, hashed_module = modules.partition("=")
            for entry in names:
                name, _, hashed = entry.partition("=")
                paths[current_name(module, name)] = hashed_module or module, hashed or name
    return paths
