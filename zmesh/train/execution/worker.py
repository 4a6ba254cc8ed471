"""The actor in which a rank runs. The function has a thread of its own; the driver asks `advance` what it does next."""

import fcntl
import os
import socket
import struct
import sys
import threading
import traceback
from collections.abc import Callable
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

from zmesh import api, cluster
from zmesh.exceptions import TrainingFailedError
from zmesh.runs.checkpoints import Checkpoint
from zmesh.runs.interrupt import interrupt, is_good_exit
from zmesh.runtime_context import get_gpu_ids, get_runtime_context
from zmesh.train.context import Member, Place, enter, leave
from zmesh.train.execution.gang import BROADCAST, RAISED
from zmesh.tune import reporting

# What a function does next: it calls what all ranks must call, returns, or raises (RAISED). BUSY: nothing yet.
MEETS, RETURNED, BUSY, WAITING = "meets", "returned", "busy", "waiting"
BEAT_S = 1.0  # `advance` returns at least this often: it tells where the function is, and `stop` waits for it

STOP = object()  # in place of an answer

SIOCGIFADDR = 0x8915  # asks Linux for the address of an interface; see netdevice(7)

Event = tuple[str, Any]  # (MEETS, (call, what the rank gives)), (RETURNED, value), (RAISED, None), (BUSY, line)


class _Connected(Member):
    """A rank that meets the others through the driver."""

    def __init__(self, *facts: Any) -> None:
        super().__init__(*facts)
        self.events: SimpleQueue[Event] = SimpleQueue()
        self.answers: SimpleQueue[Any] = SimpleQueue()
        self.waits = False

    def meet(self, call: str, given: Any) -> Any:
        self.waits = True
        self.events.put((MEETS, (call, given)))
        answer = self.answers.get()
        self.waits = False
        if answer is STOP:
            raise KeyboardInterrupt
        return answer

    def broadcast(self, data: Any) -> Any:
        is_first = self.place.rank == 0
        answer = self.meet(BROADCAST, [api.put(data)] if is_first else None)  # the driver never reads it
        return data if is_first else api.get(answer[0])


class RankWorker:
    """Runs the function of one rank, once.

    Args:
        arguments: of the function.

    Attributes:
        function: what is run; a subclass has it.
        prepare: called before it, e.g. to connect the ranks; or None.
    """

    function: Callable[..., Any]
    prepare: Callable[[], None] | None
    shares_gpus = False

    def __init__(self, arguments: tuple[Any, ...]) -> None:
        self._arguments = arguments
        self._error: BaseException | None = None
        self._has_begun = False

    def where(self) -> dict[str, Any]:
        """Return what the driver needs to place the ranks: node, address, a free port, GPUs."""
        here = cluster.nodes()[0]
        self._address = address = here["NodeManagerAddress"]
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
            probe.bind((address, 0))
            port = probe.getsockname()[1]
        gpus = get_gpu_ids()
        is_mig = any(str(gpu).startswith("MIG-") for gpu in gpus)  # CUDA shows a process only one MIG device of a GPU
        return {
            "node": here["NodeID"], "address": address, "port": port, "pid": os.getpid(), "gpus": gpus,
            "gpu_variables": [name for name in ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES") if name in os.environ],
            "can_share_gpus": self.shares_gpus and not is_mig and not _has_opened_gpu_driver(),
        }  # fmt: skip

    def begin(
        self, facts: tuple[Place, str, Checkpoint | None, int, str], shards: dict[str, Any], variables: dict[str, str]
    ) -> None:
        """Start the function in a thread.

        Args:
            facts: place, name, checkpoint, replicas and lends of a Member.
            shards: {name: its part of a dataset}.
            variables: of the environment.
        """
        os.environ.update(variables)
        interface = _interface_of(self._address)
        if variables and interface is not None:  # by itself gloo takes that of the host's name, which may be loopback
            os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
        self._member = _Connected(*facts, shards)
        self._thread = threading.Thread(target=self._work, name="rank", daemon=True)
        self._thread.start()
        self._has_begun = True

    def _work(self) -> None:
        get_runtime_context().work_in_this_thread()
        member = self._member
        enter(member)
        reporting.thread.is_rank = True
        try:
            if self.prepare is not None:
                self.prepare()
            value = self.function(*self._arguments)
            event = RETURNED, value if member.place.rank == 0 else None
        except BaseException as error:  # user code; `error` raises it
            self._error = error
            event = RETURNED if is_good_exit(error) else RAISED, None
        leave(member)
        member.events.put(event)

    def advance(self, answer: tuple[Any] | None = None) -> Event:
        """Give the function the answer for which it waits, if there is one, and return what it does next."""
        if answer is not None:
            self._member.answers.put(answer[0])
        try:
            return self._member.events.get(timeout=BEAT_S)
        except Empty:
            return BUSY, self._line()

    def stop(self) -> None:
        """End the function by a KeyboardInterrupt, and return when its `finally` blocks have run."""
        if not self._has_begun:
            return
        if self._member.waits:
            self._member.answers.put(STOP)
        else:
            interrupt(self._thread, KeyboardInterrupt)
        self._thread.join()

    def ping(self) -> Event:
        """Show that a rank lives which waits for others."""
        return WAITING, None

    def _line(self) -> str:
        """Return where the function is: the innermost line that is not of a library."""
        frame = sys._current_frames().get(self._thread.ident or 0)
        lines = [one for one in traceback.extract_stack(frame) if "site-packages" not in one.filename]
        ours = str(Path(__file__).parents[2])
        own = [one for one in lines if not one.filename.startswith((ours, os.path.dirname(threading.__file__)))]
        return f"{own[-1].filename}:{own[-1].lineno} ({own[-1].line})" if own else "a library"

    def error(self) -> None:
        """Raise the error of the function, so that the driver gets it with its traceback."""
        assert self._error is not None
        if isinstance(self._error, SystemExit):
            raise TrainingFailedError(f"the function called sys.exit({self._error.code!r})") from self._error
        raise self._error


def _interface_of(address: str) -> str | None:
    """Return the name of the network interface that has an IPv4 address, None if there is none."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            try:
                answer = fcntl.ioctl(probe, SIOCGIFADDR, struct.pack("256s", name.encode()))
            except OSError:  # it has no address
                continue
            if socket.inet_ntoa(answer[20:24]) == address:
                return name
    return None


def _has_opened_gpu_driver() -> bool:
    """Return whether it is too late to change the visible GPUs, as when an import has called `cuda.is_available`."""
    paths = (os.path.realpath(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd"))
    return any(os.path.basename(path) in ("nvidiactl", "kfd") for path in paths)
