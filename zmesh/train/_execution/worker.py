"""The actor that runs one rank. The training function runs in a thread, and the controller polls with `advance`."""

import os
import socket
import sys
import threading
import traceback
from collections.abc import Callable
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

from zmesh import _system
from zmesh._api import cluster
from zmesh._api import functions as api
from zmesh._runs.checkpoints import Checkpoint
from zmesh._runs.interrupt import interrupt, is_clean_exit
from zmesh.exceptions import TrainingFailedError
from zmesh.runtime_context import get_gpu_ids, get_runtime_context
from zmesh.train._execution import network
from zmesh.train._execution.gang import BROADCAST, RAISED
from zmesh.train._execution.order import Fingerprint
from zmesh.train.context import RankInfo, TrainSession, enter_session, leave_session
from zmesh.tune import reporting

# Events from a rank: it entered a collective call, returned, raised (RAISED), or is still running (BUSY).
COLLECTIVE, RETURNED, BUSY, WAITING = "meets", "returned", "busy", "waiting"
ORDER = "order"  # an event with the name and a fingerprint of an iterable dataset
HEARTBEAT_S = 1.0  # `advance` returns at least this often, to report the current line and unblock `stop`

STOP = object()  # sent instead of a reply to interrupt a waiting rank

Event = tuple[str, Any]  # (COLLECTIVE, (call, argument)), (RETURNED, value), (RAISED, None) or (BUSY, line)


class _ActorSession(TrainSession):
    """A session that makes collective calls through the controller."""

    def __init__(self, *session_args: Any) -> None:
        super().__init__(*session_args)
        self.events: SimpleQueue[Event] = SimpleQueue()
        self.replies: SimpleQueue[Any] = SimpleQueue()
        self.is_waiting = False
        self.drain_delay: object = None  # an actor; see _preemption.py
        self.pid = os.getpid()  # a forked child inherits the session, but cannot send events

    def record_order(self, name: str, fingerprint: Fingerprint) -> None:
        self.events.put((ORDER, (name, fingerprint)))

    def collective_call(self, call: str, given: Any) -> Any:
        self.is_waiting = True
        self.events.put((COLLECTIVE, (call, given)))
        answer = self.replies.get()
        self.is_waiting = False
        if answer is STOP:
            raise KeyboardInterrupt
        return answer

    def broadcast(self, data: Any) -> Any:
        is_first = self.rank_info.rank == 0
        # the controller only relays the ref
        answer = self.collective_call(BROADCAST, [api.put(data)] if is_first else None)
        return data if is_first else api.get(answer[0])


class RankWorker:
    """An actor that runs the training function once, as one rank.

    Args:
        arguments: The arguments of the training function.

    Attributes:
        function: The training function. Set by a subclass.
        prepare: Called before the function, for example to join a process group. May be None.
    """

    function: Callable[..., Any]
    prepare: Callable[[], None] | None
    shares_gpus = False
    connects_ranks = False

    def __init__(self, arguments: tuple[Any, ...]) -> None:
        self._arguments = arguments
        self._error: BaseException | None = None
        self._has_begun = False
        self._test_listener: socket.socket | None = None

    def process_info(self) -> dict[str, Any]:
        """Return the details that the controller needs to assign ranks: node, address, a free port and GPUs."""
        here, *others = cluster.nodes()
        peers = [node["NodeManagerAddress"] for node in others if node["Alive"]]
        address = network.local_address(here["NodeManagerAddress"], peers)
        gpus = get_gpu_ids()
        is_mig = any(str(gpu).startswith("MIG-") for gpu in gpus)  # CUDA shows a process only one MIG device of a GPU
        return {
            "node": here["NodeID"],
            "address": address,
            "port": network.free_port(address),
            "protocol": 2,  # ranks of zmesh 0.2 lack this key, `open_test_port`, `try_ports` and `close`
            "pid": os.getpid(),
            "gpus": gpus,
            "gpu_variables": ["CUDA_VISIBLE_DEVICES", *({"HIP_VISIBLE_DEVICES"} & os.environ.keys())],
            "can_share_gpus": self.shares_gpus and not is_mig and not _has_opened_gpu_driver(),
        }

    def open_test_port(self, address: str) -> tuple[str, int]:
        """Listen on an ephemeral port until `begin`, without reading from it. Return (address, port)."""
        family = network.family_of(address)
        self._test_listener = socket.create_server((address, 0), family=family, backlog=socket.SOMAXCONN)
        return address, self._test_listener.getsockname()[1]

    def try_ports(self, endpoints: list[tuple[str, int]]) -> str:
        """Describe the first of the ranks' test ports that this host cannot reach, or return ""."""
        return network.first_unreachable(endpoints)

    def begin(
        self,
        session_args: tuple[RankInfo, str, Checkpoint | None, int, str],
        shards: dict[str, Any],
        variables: dict[str, str],
    ) -> None:
        """Start the training function in a thread.

        Args:
            session_args: The rank_info, name, checkpoint, replicas and lend_dir arguments of `TrainSession`.
            shards: This rank's shard of each dataset, by name.
            variables: Environment variables to set.
        """
        os.environ.update(variables)
        if self._test_listener is not None:
            self._test_listener.close()
        rank_info = session_args[0]
        address = rank_info.addresses[rank_info.rank].rpartition(":")[0]
        interface = _system.interface_of(address)
        if variables and interface is not None:  # gloo's default is the hostname's interface, maybe loopback
            os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
            if address == network.LOOPBACK:  # between hosts, NCCL may know a faster network
                os.environ.setdefault("NCCL_SOCKET_IFNAME", interface)
        self._session = _ActorSession(*session_args, shards)
        self._thread = threading.Thread(target=self._work, name="rank", daemon=True)
        self._thread.start()
        self._has_begun = True

    def _work(self) -> None:
        get_runtime_context().work_in_this_thread()
        session = self._session
        enter_session(session)
        reporting.thread.is_rank = True
        try:
            if self.prepare is not None:
                self.prepare()
            value = self.function(*self._arguments)
            event = RETURNED, value if session.rank_info.rank == 0 else None
        except BaseException as error:  # user code; `error` raises it
            self._error = error
            event = RETURNED if is_clean_exit(error) else RAISED, None
        leave_session(session)
        session.events.put(event)

    def advance(self, answer: tuple[Any] | None = None) -> Event:
        """Deliver the reply to a pending collective call, if there is one, and return the rank's next event."""
        if answer is not None:
            self._session.replies.put(answer[0])
        try:
            return self._session.events.get(timeout=HEARTBEAT_S)
        except Empty:
            return BUSY, self._line()

    def stop(self) -> None:
        """Raise KeyboardInterrupt in the training function, and return once its `finally` blocks have run."""
        if not self._has_begun:
            return
        if self._session.is_waiting:
            self._session.replies.put(STOP)
        else:
            interrupt(self._thread, KeyboardInterrupt)
        self._thread.join()

    def close(self) -> None:
        """Release what this rank holds for the others, once all have returned."""
        self._session.shared_resources.close()

    def ping(self) -> Event:
        """Confirm that a rank that is waiting for the others is alive."""
        return WAITING, None

    def _line(self) -> str:
        """Return the innermost line of user code that the training function is executing."""
        frame = sys._current_frames().get(self._thread.ident or 0)
        lines = [one for one in traceback.extract_stack(frame) if "site-packages" not in one.filename]
        ours = str(Path(__file__).parents[2])
        own = [one for one in lines if not one.filename.startswith((ours, os.path.dirname(threading.__file__)))]
        return f"{own[-1].filename}:{own[-1].lineno} ({own[-1].line})" if own else "a library"

    def error(self) -> None:
        """Raise the function's exception so that the controller receives it with its traceback."""
        assert self._error is not None
        if isinstance(self._error, SystemExit):
            raise TrainingFailedError(f"the training function called sys.exit({self._error.code!r})") from self._error
        raise self._error


def _has_opened_gpu_driver() -> bool:
    """Return whether it is too late to change the visible GPUs, as when an import has called `cuda.is_available`."""
    return any(os.path.basename(path) in ("nvidiactl", "kfd") for path in _system.open_descriptors().values())
