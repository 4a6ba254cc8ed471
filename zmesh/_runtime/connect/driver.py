"""A driver's session. It connects to its host's node, detects that node's death, and stops a private node."""

import os
import signal
import sys
from collections.abc import Callable
from time import monotonic
from typing import TYPE_CHECKING, Any

from zmesh._base.log import set_route, warn
from zmesh._base.tracebacks import ended_by_error
from zmesh._core import effects as fx
from zmesh._core.roles.client import ClientCore
from zmesh._core.timers import Timers
from zmesh._runtime.connect.node_link import NodeLink
from zmesh._runtime.connect.shutdown import end_work
from zmesh._runtime.connect.worker_reports import WorkerReports
from zmesh._runtime.host import descriptors, interrupts, machine, processes, trace
from zmesh._runtime.host.processes import describe_status
from zmesh._runtime.program import working_directory, wrapped_functions
from zmesh._runtime.reactor.reactor import Reactor
from zmesh._runtime.reactor.waiter import Waiter
from zmesh._runtime.reactor.warning_routes import log_here
from zmesh._runtime.session.session import Session, unset_current
from zmesh._runtime.values import change_detection
from zmesh._wire.messages import Goodbye
from zmesh._wire.messages.monitoring import Keep
from zmesh.exceptions import MeshError, NotRunningError

if TYPE_CHECKING:
    from zmesh._runtime.store.client import Store

HELLO_TIMEOUT_S = 10.0
STOP_TIMEOUT_S = 5.0  # a private node is killed if it has not exited this long after SIGTERM
# The stop timeout for a remote client's node. It is longer because other jobs may still need that node's objects, which
# must be copied to other hosts before the node exits.
GUEST_STOP_TIMEOUT_S = 35.0
NODE_DIED_MESSAGE = (
    "the node of this program died, and its workers with it. Unfinished tasks are lost: call zmesh.init() and submit "
    "them again"
)


def _metrics() -> list[list[Any]]:
    """Return this driver's user-defined metrics, for monitoring queries."""
    from zmesh._runtime.monitoring import series

    return series.rows()


def _take_counts() -> list[list[Any]]:
    """Return the final counts of this driver's metrics, which the node keeps after the driver exits."""
    series = sys.modules.get("zmesh._runtime.monitoring.series")
    return [] if series is None else series.take_counts()


def _open_store(link: NodeLink) -> "Store":
    from zmesh._runtime.store.client import Store

    return Store(link.run_dir.segments_socket(), link.me, lazy=True)


class DriverSession(Session):
    """The session of a driver that called `init`, or of a command that observes a node.

    Args:
        link: the connection to the node.
        node: the node's process if the node is private, and None otherwise.
    """

    def __init__(self, link: NodeLink, node: processes.NodeProcess | None, *, log_to_driver: bool = False) -> None:
        record, run_dir, me, kind = link.record, link.run_dir, link.me, link.kind
        self._kind = kind
        self._first_message = link.first_message
        relay: str = record.get("relay", "")
        self._observed_node = relay if kind == "observer" else ""
        self._node = node
        self._keyring: str | None = record.get("keyring")  # path of the key file, or None if the node is not in a mesh
        self._pidfd = link.pidfd
        core = trace.follow(ClientCore(me, trace.effects("program"), Timers(), describe_status), "program")
        core.monitoring.process.metrics = _metrics
        self._reports = WorkerReports(self)
        handlers: dict[type[Any], Callable[[Any], None]] = {
            fx.Recycle: self.recycle,
            fx.UnmapSegments: self.unmap,
            fx.Show: lambda effect: self.output.show(effect),
            fx.Warn: lambda effect: warn(effect.name, effect.text, key=effect.key),
            fx.CompareVersions: self._reports.add,
            fx.UnhandledError: lambda effect: self.unseen.note(effect),
            fx.AnswerWorker: self._reports.add,
            fx.DialNode: self._dial_node,
        }
        if kind == "driver":
            wrapped_functions.wrap(wrapped_functions.IN_DRIVER, change_detection.user_modules())
            wrapped_functions.wrap_loggers()
            working_directory.watch()
        set_route(log_here)
        descriptors.raise_limit(descriptors.CLIENT_LIMIT)
        super().__init__(
            core,
            Reactor(core, link.sockets, handlers, self._pidfd, lambda: NODE_DIED_MESSAGE + run_dir.log_tail()),
            lambda: _open_store(link),
            me,
            {
                "node": record["node"],
                "pid": record["pid"],
                "private": node is not None,
                "relay": relay,
                "run_dir": run_dir.path,
            },
            namespace=link.namespace,
            began=link.began,
            remote_workers=bool(relay or link.has_own_namespaces)
            or not machine.is_loopback(record.get("host", "127.0.0.1")),
            log_to_driver=log_to_driver,
        )
        self.environments.share = link.share
        if link.share is not None and link.share.fence:
            from zmesh._runtime.share import temporary_files

            temporary_files.announce(self.reactor.handlers, temporary_files.Watcher(link.share.fence).current)

    def _dial_node(self, effect: fx.DialNode) -> None:
        """Open the driver's first direct connection to a remote node.

        This creates the DirectSockets object, which then replaces this method as the handler of DialNode effects.
        """
        if self._keyring is not None:
            from zmesh._runtime.network.direct_sockets import DirectSockets

            reactor = self.reactor
            direct = DirectSockets(self.core.direct_links, reactor.sockets, self._keyring, reactor.deliver)
            reactor.handlers.update(direct.handlers)
            reactor.handlers[fx.DialNode](effect)

    def greet(self) -> None:
        """Register with the node, and wait up to HELLO_TIMEOUT_S for its Welcome.

        Raises:
            NotRunningError: the node does not respond.
            MeshError: the node has another version of the protocol or of Python.
        """
        if self._kind == "driver":
            interrupts.wrap_handlers()
            self.reactor.sockets.listen()
        self.reactor.start()
        core = self.core
        with self.reactor.lock:
            core.effects.append(fx.Send(core.node, self._first_message))
        waiter = Waiter(1, condition=lambda: core.welcome is not None or core.lost is not None)
        self.reactor.wait(waiter, monotonic() + HELLO_TIMEOUT_S)
        if core.welcome is None:
            node = f"the node (pid {self.information['pid']})"
            if core.lost is not None:
                raise NotRunningError(f"{node} ended while this program connected to it: try again")
            advice = "it is suspended, or the machine is overloaded. `zmesh down` stops it"
            raise NotRunningError(f"{node} did not respond within {HELLO_TIMEOUT_S:g} s: {advice}")
        if core.welcome.refused:
            raise MeshError(f"the node refused this program: {core.welcome.refused}")

    def status(
        self, timeout: float | None = 10.0, node: str = "", *, brief: bool = False, packages: bool = False
    ) -> dict[str, Any]:
        """See Session.status. By default, an observer of a remote mesh queries the member that it connected to."""
        return super().status(timeout, node or self._observed_node, brief=brief, packages=packages)

    def shutdown(self) -> None:
        """Stop the job's actors and workers, print their output, disconnect, and stop a private node."""
        try:
            end_work(self, self._reports.hosts)
            self._reports.finish()
        finally:
            self._disconnect()
        if self.core.lost_writes:
            raise MeshError(
                f"shared files were left incomplete when workers exited: {'; '.join(self.core.lost_writes)}"
            )
        if self.unseen.refused and not (ended_by_error() or hasattr(sys, "ps1")):
            raise MeshError(f"{self.unseen.refused} could not use a file, and the program never read that error")

    def _disconnect(self) -> None:
        mesh_survives = self._kind == "driver" and (self._node is None or self.information.get("relay"))
        with self.reactor.lock:
            self.core.monitoring.failures.send(monotonic())
            if mesh_survives and (counts := _take_counts()):
                self.core.effects.append(fx.Send(self.core.node, Keep(counts)))
            self.core.effects.append(fx.Send(self.core.node, Goodbye()))
            self.reactor.pump(monotonic())
        self.close()
        if self._pidfd is not None:
            if self._node is not None:
                processes.kill(self._pidfd, signal.SIGTERM)
                guest = self.information.get("relay")
                if not processes.wait_exit(self._pidfd, GUEST_STOP_TIMEOUT_S if guest else STOP_TIMEOUT_S):
                    processes.kill(self._pidfd)
                processes.reap(self._node.pid)
            os.close(self._pidfd)
            self._pidfd = None
        unset_current(self)
