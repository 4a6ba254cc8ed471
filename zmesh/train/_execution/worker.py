"""The actor that runs one rank. The training function runs in a thread, and the controller polls with `advance`."""

import contextlib
import enum
import os
import socket
import sys
import threading
import traceback
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Any

from zmesh import _system
from zmesh._api import cluster, internal
from zmesh._api import functions as api
from zmesh._base.own_work import is_own_work, own_work
from zmesh._base.stamps import Stamp
from zmesh._base.user_modules import is_user_file
from zmesh._runs import network
from zmesh._runs.checkpoints import Checkpoint
from zmesh._runs.interrupt import interrupt, is_clean_exit
from zmesh.exceptions import TrainingFailedError
from zmesh.runtime_context import get_gpu_ids, get_runtime_context
from zmesh.train._execution.order import Fingerprint
from zmesh.train._execution.placement import ProcessInfo
from zmesh.train._execution.worker_group import BROADCAST
from zmesh.train.context import RankInfo, TrainSession, enter_session, leave_session
from zmesh.tune import reporting
from zmesh.tune._execution import host_folder

HEARTBEAT_S = 1.0  # `advance` returns at least this often, to report the current line and unblock `stop`

STOP = object()  # sent instead of a reply to interrupt a waiting rank


class EventKind(enum.Enum):
    """What a rank tells the controller."""

    COLLECTIVE = enum.auto()  # the function has entered a collective call; the payload is (call name, argument)
    RETURNED = enum.auto()  # the payload is the return value on rank 0, and None on the others
    RAISED = enum.auto()  # the controller fetches the exception with `RankWorker.error`
    BUSY = enum.auto()  # the function is still running; the payload is its current source line
    WAITING = enum.auto()  # the reply to `RankWorker.ping`
    ORDER = enum.auto()  # the payload is (dataset name, Fingerprint)


Event = tuple[EventKind, Any]  # (kind, payload)


class _ActorSession(TrainSession):
    """A session that makes collective calls through the controller."""

    is_actor = True

    def __init__(self, *session_args: Any) -> None:
        super().__init__(*session_args)
        self.events: SimpleQueue[Event] = SimpleQueue()
        self.replies: SimpleQueue[Any] = SimpleQueue()
        self.is_waiting = False
        self.drain_delay: object = None  # keeps the handle of this host's `DrainDelay` actor alive
        self.pid = os.getpid()  # a forked child inherits the session, but cannot send events

    def record_order(self, name: str, fingerprint: Fingerprint) -> None:
        self.events.put((EventKind.ORDER, (name, fingerprint)))

    def collective_call(self, call: str, argument: Any) -> Any:
        self.is_waiting = True
        self.events.put((EventKind.COLLECTIVE, (call, argument)))
        reply = self.replies.get()
        self.is_waiting = False
        if reply is STOP:
            raise KeyboardInterrupt
        return reply

    def broadcast(self, data: Any) -> Any:
        is_sender = self.rank_info.rank == 0
        # Inside a list, the ref is not resolved, so the data does not pass through the controller.
        reply = self.collective_call(BROADCAST, [api.put(data)] if is_sender else None)
        return data if is_sender else api.get(reply[0])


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
    listens_everywhere = False

    @own_work
    def __init__(self, arguments: tuple[Any, ...]) -> None:
        self._arguments = arguments
        self._error: BaseException | None = None
        self._has_started = False
        self._trial_directory = ""
        self._test_listener: socket.socket | None = None

    @own_work
    def process_info(self) -> ProcessInfo:
        """Return the details that the controller needs to assign ranks: node, address, a free port and GPUs."""
        own_node, *others = cluster.nodes()
        peers = [node["NodeManagerAddress"] for node in others if node["Alive"]]
        address = network.local_address(own_node["NodeManagerAddress"], peers)
        gpus = get_gpu_ids()
        is_mig = any(str(gpu).startswith("MIG-") for gpu in gpus)  # CUDA shows a process only one MIG device of a GPU
        return ProcessInfo(
            node=own_node["NodeID"],
            address=address,
            port=network.free_port(address),
            pid=os.getpid(),
            gpus=gpus,
            gpu_variables=["CUDA_VISIBLE_DEVICES", *({"HIP_VISIBLE_DEVICES"} & os.environ.keys())],
            can_share_gpus=self.shares_gpus and not is_mig and not _has_opened_gpu_driver(),
        )

    @own_work
    def open_test_port(self, address: str) -> tuple[str, int]:
        """Listen on an ephemeral port until `begin`, without reading from it. Return (address, port)."""
        family = network.family_of(address)
        self._test_listener = socket.create_server((address, 0), family=family, backlog=socket.SOMAXCONN)
        return address, self._test_listener.getsockname()[1]

    @own_work
    def try_ports(self, endpoints: list[tuple[str, int]]) -> str:
        """Describe the first of the ranks' test ports that this host cannot reach, or return ""."""
        return network.first_unreachable(endpoints)

    @own_work
    def enter_trial(self, directory: str, marker: Stamp) -> tuple[str, str]:
        """Change to the directory of a Tune trial. Return this host's name, and the path here if it is a private one.

        See `host_folder.host_path` for `marker`.
        """
        with contextlib.suppress(FileNotFoundError):  # the directory was deleted
            os.environ["TUNE_ORIG_WORKING_DIR"] = os.getcwd()
        sys.path[:] = map(os.path.abspath, sys.path)
        folder, is_shared = host_folder.host_path(os.path.dirname(directory), marker)
        self._trial_directory = os.path.join(folder, os.path.basename(directory))
        os.makedirs(self._trial_directory, exist_ok=True)
        os.chdir(self._trial_directory)
        return socket.gethostname(), "" if is_shared else self._trial_directory

    @own_work
    def receive_files(self, files: host_folder.Changes) -> None:
        """Fill the private directory of `enter_trial`."""
        host_folder.receive(files, self._trial_directory)

    @own_work
    def changed_files(self, returned: host_folder.Versions) -> host_folder.Changes | None:
        """See `host_folder.unreturned`."""
        return host_folder.unreturned(self._trial_directory, returned)

    @own_work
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
            if address == network.LOOPBACK:  # across hosts, NCCL may find a faster interface by itself
                os.environ.setdefault("NCCL_SOCKET_IFNAME", interface)
        self._session = _ActorSession(*session_args, shards)
        self._thread = threading.Thread(target=self._run_function, name="rank", daemon=True)
        self._thread.start()
        self._has_started = True

    def _run_function(self) -> None:
        get_runtime_context().work_in_this_thread()
        session = self._session
        enter_session(session)
        reporting.thread.is_rank = True
        try:
            with contextlib.nullcontext() if is_own_work(self.function) else internal.shown_as_task(is_clean_exit):
                if self.prepare is not None:
                    self.prepare()
                value = self.function(*self._arguments)
            event = EventKind.RETURNED, value if session.rank_info.rank == 0 else None
        except BaseException as error:  # raised again by the method `error`
            self._error = error
            if self._trial_directory:
                host_folder.explain_missing_input(error)
            event = EventKind.RETURNED if is_clean_exit(error) else EventKind.RAISED, None
        leave_session(session)
        session.events.put(event)

    @own_work
    def advance(self, reply: tuple[Any] | None = None) -> Event:
        """Deliver the reply to a pending collective call, if any, and return the rank's next event."""
        if reply is not None:
            self._session.replies.put(reply[0])
        try:
            return self._session.events.get(timeout=HEARTBEAT_S)
        except Empty:
            return EventKind.BUSY, self._current_line()

    @own_work
    def stop(self) -> None:
        """Raise KeyboardInterrupt in the training function, and return once its `finally` blocks have run."""
        if not self._has_started:
            return
        if self._session.is_waiting:
            self._session.replies.put(STOP)
        else:
            interrupt(self._thread, KeyboardInterrupt)
        self._thread.join()

    @own_work
    def close(self) -> None:
        """Release the shared resources, such as the rendezvous store, once all ranks have returned."""
        self._session.shared_resources.close()

    @own_work
    def ping(self) -> Event:
        """Confirm that a rank that is waiting for the others is alive."""
        return EventKind.WAITING, None

    def _current_line(self) -> str:
        """Return the innermost line of user code that the training function is executing."""
        frame = sys._current_frames().get(self._thread.ident or 0)
        user_entries = [entry for entry in traceback.extract_stack(frame) if is_user_file(entry.filename)]
        return (
            f"{user_entries[-1].filename}:{user_entries[-1].lineno} ({user_entries[-1].line})"
            if user_entries
            else "a library"
        )

    @own_work
    def error(self) -> None:
        """Raise the function's exception so that the controller receives it with its traceback."""
        assert self._error is not None
        if isinstance(self._error, SystemExit):
            raise TrainingFailedError(f"the training function called sys.exit({self._error.code!r})") from self._error
        raise self._error


def _has_opened_gpu_driver() -> bool:
    """Return whether it is too late to change the visible GPUs, as when an import has called `cuda.is_available`."""
    return any(os.path.basename(path) in ("nvidiactl", "kfd") for path in _system.open_descriptors().values())
