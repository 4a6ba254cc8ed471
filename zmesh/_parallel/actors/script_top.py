"""Repeats the top of the script in the workers of a `spawn` or `forkserver` pool, as the standard library does.

That is done only for its effects on modules and settings. Calls still get the script's definitions by value.
"""

import contextlib
import importlib
import multiprocessing
import pathlib
import sys
import types
from typing import Any, NamedTuple

from zmesh._base.user_modules import is_user_file
from zmesh._runtime.program.silence import silenced
from zmesh._runtime.values import importability, main_module

NAME = "__mp_main__"


class ScriptTop(NamedTuple):
    """The source of the script, and its `__file__` and similar globals."""

    source: bytes
    attributes: dict[str, Any]

    def run(self) -> None:
        """In a worker, import the script under the name that `multiprocessing` uses."""
        from zmesh._parallel.actors.import_files import keeping_files

        module = sys.modules[NAME] = types.ModuleType(NAME)
        vars(module).update(self.attributes)
        importability._scanned.is_importable[NAME] = True  # the program has the script under that name too
        process = vars(multiprocessing.current_process())
        process["_inheriting"] = True  # so that it cannot start a pool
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


def of_program() -> ScriptTop | None:
    """Return None unless the program is a script with a main guard. Without one, the import would repeat all of it."""
    main = vars(sys.modules["__main__"])
    path = pathlib.Path(main.get("__file__") or "")
    if path.suffix == ".py" and path.stem != "__main__" and is_user_file(str(path)) and not main_module.is_worker():
        with contextlib.suppress(OSError, SyntaxError):  # it has been removed or edited
            source = path.read_bytes()
            if "__main__" in compile(source, path, "exec").co_consts:
                return ScriptTop(source, {name: main.get(name) for name in ("__file__", "__package__")})
    return None
