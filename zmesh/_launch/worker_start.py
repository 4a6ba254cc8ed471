"""The initializer of a launched pool's workers in the mesh."""

import multiprocessing
import os
import random
import signal
from collections.abc import Callable
from typing import Any, NamedTuple

from zmesh._runtime.program import loggers


class Start(NamedTuple):
    """What the pool's own workers start with, besides the variables of modules.

    Attributes:
        cpus, mesh_cpus: What `os.cpu_count` and `multiprocessing.cpu_count` return in the program, which may divide its
            work by them.
        on_interrupt: The program's own handler for SIGINT, if they inherit one.
        random_state: That of the module `random`, if they all start with the same.
        logging: Their `loggers.state`.
    """

    cpus: int | None
    mesh_cpus: int
    on_interrupt: Any
    random_state: Any
    logging: dict[str, Any]


def initialize(start: Start, initializer: Callable[..., object] | None, initargs: tuple[Any, ...]) -> None:
    """Give this worker that state, and call the pool's initializer."""
    vars(os)["cpu_count"] = lambda: start.cpus
    context: Any = multiprocessing.context.BaseContext
    context.cpu_count = lambda _: start.mesh_cpus
    vars(multiprocessing)["cpu_count"] = lambda: start.mesh_cpus
    loggers.take_over(start.logging, is_final=True)
    if start.on_interrupt is not None:
        signal.signal(signal.SIGINT, start.on_interrupt)
    if start.random_state is not None:
        random.setstate(start.random_state)
    if initializer is not None:
        initializer(*initargs)
