"""Lists the variables of the modules that a replica imports itself."""

import sys
import types
from collections.abc import Iterator
from typing import Any

from zmesh._api import internal
from zmesh.serve._importer import is_user_source


def importable_modules() -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the name and variables of each module that a replica can import without running the program again."""
    for name, module in sys.modules.copy().items():
        if type(module) is types.ModuleType and name == vars(module).get("__name__") != "__main__":
            is_running = getattr(vars(module).get("__spec__"), "_initializing", False)
            if not is_running and not internal.is_pickled_by_value(module):
                yield name, vars(module).copy()


def user_modules() -> list[tuple[str, dict[str, Any]]]:
    """Return those of the `importable_modules` that are the user's own."""
    return [(module, values) for module, values in importable_modules() if is_user_source(module)]
