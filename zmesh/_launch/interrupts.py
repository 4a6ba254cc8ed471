"""Passes Ctrl-C on to the calls in the mesh.

A pool's own workers get the SIGINT that a terminal sends to the process group, but not one that is sent to the program
alone. The program cannot tell the two apart, and may replace any handler, so another process of the group listens.
"""

import functools
import subprocess
import sys
import threading

from zmesh._parallel import engines
from zmesh._parallel.executor import Executor

_LISTENER = "import os, signal; signal.signal(signal.SIGINT, lambda *_: os.write(1, b'!')); os.read(0, 1)"


def forward_to(executor: Executor) -> None:
    """Have Ctrl-C interrupt the calls of an executor that has none yet."""
    executor._settings.is_interruptible = True
    _start_listener()


@functools.cache
def _start_listener() -> None:
    """The listener ends with its standard input, which this process keeps open."""
    command, pipe = [sys.executable, "-I", "-S", "-c", _LISTENER], subprocess.PIPE
    listener = subprocess.Popen(command, bufsize=0, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL)
    threading.Thread(target=_forward, args=[listener], name="zmesh-interrupts", daemon=True).start()


def _forward(listener: "subprocess.Popen[bytes]") -> None:
    while listener.stdout and listener.stdout.read(1):
        engines.interrupt_all()
