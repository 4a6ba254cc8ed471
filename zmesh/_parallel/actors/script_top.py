"""Imports the script in the workers of a `spawn` or `forkserver` pool, as the standard library does.

Calls then use the definitions and variables of that import, so only names are sent; see `by_value.Pool.has_script`.
"""

import contextlib
import importlib
import multiprocessing
import pathlib
import sys
import types
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from zmesh._base.user_modules import is_user_file
from zmesh._runtime.program.silence import silenced
from zmesh._runtime.values import classes, importability, main_module, pool_globals

NAME = "__mp_main__"


class ScriptTop(NamedTuple):
    """The source of the script, its `__file__` and similar globals, and the tracking ID of each class."""

    source: bytes
    attributes: dict[str, Any]
    identities: dict[str, str]

    def run(self) -> None:
        """In a worker, import the script under the name that `multiprocessing` uses."""
        from cloudpickle.cloudpickle import _lookup_class_or_track

        from zmesh._parallel.actors.import_files import keeping_files

        module = sys.modules["__main__"] = sys.modules[NAME] = types.ModuleType(NAME)
        vars(module).update(self.attributes)
        importability.mark_unimportable(NAME)  # for the tasks that calls may submit
        process = vars(multiprocessing.current_process())
        process["_inheriting"] = True  # so that it cannot start a pool
        streams = sys.stdout, sys.stderr
        try:
            if module.__package__:
                importlib.import_module(module.__package__)
            with silenced(), keeping_files():
                exec(compile(self.source, module.__file__ or "", "exec"), vars(module))
        except Exception as error:
            error.add_note('Spawned workers import the script. Move this step under `if __name__ == "__main__":`')
            raise
        finally:
            del process["_inheriting"]
            sys.stdout, sys.stderr = streams  # the program has replaced its own likewise, and those get this output
        pool_globals.use_script(vars(module))
        for cls in _classes_in(vars(module), NAME):
            if identity := self.identities.get(cls.__qualname__):  # so that pickles by value lead to the same class
                classes.identify(_lookup_class_or_track(identity, cls), identity)


def of_program() -> ScriptTop | None:
    """Return None unless the program is a script with a main guard. Without one, the import would repeat all of it."""
    main = vars(sys.modules["__main__"])
    path = pathlib.Path(main.get("__file__") or "")
    if path.suffix == ".py" and path.stem != "__main__" and is_user_file(str(path)) and not main_module.is_worker():
        with contextlib.suppress(OSError, SyntaxError):  # it has been removed or edited
            source = path.read_bytes()
            if "__main__" in compile(source, path, "exec").co_consts:
                attributes = {name: main.get(name) for name in ("__file__", "__package__")}
                return ScriptTop(source, attributes, _identities_in(main))
    return None


def _identities_in(main: dict[str, Any]) -> dict[str, str]:
    from cloudpickle.cloudpickle import _get_or_create_tracker_id

    return {cls.__qualname__: _get_or_create_tracker_id(cls) for cls in _classes_in(main, "__main__")}


def _classes_in(namespace: Mapping[str, Any], module: str, prefix: str = "") -> Iterator[type[Any]]:
    """Yield the classes that a module defines, and those nested in them."""
    for name, value in list(namespace.items()):
        if isinstance(value, type) and (value.__module__, value.__qualname__) == (module, prefix + name):
            yield value
            yield from _classes_in(vars(value), module, f"{prefix}{name}.")
