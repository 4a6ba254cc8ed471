"""What the workers of a launched pool run in the mesh, besides its calls."""

import glob
import multiprocessing
import os
import pickle
import signal
import tempfile
from collections.abc import Callable
from typing import Any, NamedTuple

from zmesh._api import internal
from zmesh._launch import imports, script
from zmesh._options.limits import PER_HOST_VARIABLE
from zmesh._runtime.program import loggers
from zmesh._runtime.values import module_state
from zmesh.exceptions import SerializationError


class Start(NamedTuple):
    """What the pool's own workers start with, besides the variables that they inherit.

    Attributes:
        cpus, mesh_cpus: What `os.cpu_count` and `multiprocessing.cpu_count` return in the program, which may divide its
            work by them.
        package: "multiprocessing" or "multiprocess".
        name: That of a worker, without its number.
        on_interrupt: The program's own handler for SIGINT, if they inherit one.
        logging: Their `loggers.state`.
        script: What they import, if anything.
    """

    cpus: int | None
    mesh_cpus: int
    package: str
    name: str
    on_interrupt: Any = None
    logging: Any = None
    script: Any = None

    @property
    def __preload__(self) -> list[Any]:
        """Each host then imports the script's heavy packages once."""
        return [*imports.globals_of("__main__").values()] if self.script else []

    def initialize(self, initial: Any) -> None:
        """Give this worker that state, and call the pool's initializer, which is given with its arguments."""
        self._apply()
        if self.script is not None:
            script.load(self.script)
            initial = pickle.loads(initial)
        own, process = multiprocessing.current_process(), __import__(self.package).process
        current = process.current_process()
        current.name, current._identity = f"{self.name}-{own._identity[0]}", own._identity
        process._parent_process = multiprocessing.parent_process()
        initializer, initargs = initial
        if initializer is not None:
            initializer(*initargs)

    def try_script(self) -> Any:
        """Return the result of `script.load`."""
        self._apply()
        return script.load(self.script)

    def _apply(self) -> None:
        vars(os)["cpu_count"] = lambda: self.cpus
        for module in multiprocessing, __import__(self.package):
            module.context.BaseContext.cpu_count = lambda _: self.mesh_cpus
            vars(module)["cpu_count"] = lambda: self.mesh_cpus
        loggers.take_over(self.logging, is_final=True)
        if self.on_interrupt is not None:
            signal.signal(signal.SIGINT, self.on_interrupt)


class _Names(vars(tempfile)["_RandomNameSequence"]):  # type: ignore[misc]
    """Notes the random parts of the names of temporary files."""

    def __next__(self) -> str:
        _temporary.append(super().__next__())
        return _temporary[-1]


_temporary: list[str] = []
_NAMES = _Names()


def call(home: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a function. Raise if its result names a temporary file that the program, on the node `home`, cannot open."""
    vars(tempfile)["_name_sequence"] = _NAMES
    _temporary.clear()
    result = function(*args, **kwargs)
    if _temporary and internal.node_info().id != home:
        data = module_state.dumps(result, []) or b""
        for name in [name for name in _temporary if name.encode() in data]:
            for path in glob.glob(f"{tempfile.gettempdir()}/*{name}*"):
                text = f"a call has returned the name of {path}, which only its host has. If the program does not need "
                raise SerializationError(f"{text}the file, set {PER_HOST_VARIABLE}=/tmp", "result")
    return result
