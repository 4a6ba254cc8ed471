"""A client's connection to its node, before the client has a session.

Keep imports light here, so that a worker can start while the client imports the modules of its session.
"""

import os
from collections.abc import Sequence
from typing import Any

from zmesh._options.limits import JOB_NAMESPACES_VARIABLE
from zmesh._runtime.host import processes, rundir
from zmesh._runtime.network.local_sockets import ClientSockets
from zmesh._runtime.program import state
from zmesh._runtime.program.files import job_config
from zmesh._runtime.share.fence import rules_of_job
from zmesh._runtime.share.settings import Share
from zmesh._wire.codec import encode
from zmesh._wire.ids import TOKEN_BYTES, local_peer, node_peer
from zmesh._wire.messages import UNIT, Demand, Hello
from zmesh.exceptions import NotRunningError


class NodeLink:
    """The identity and sockets of a new client. A DriverSession takes them over, and closes them.

    Args:
        record: The record of the node; see _runtime/host/rundir.py.
        kind: "driver" or "observer". An observer submits no tasks.
        is_private: Whether this process has started the node.
        namespace: The namespace of the job's named actors.
        preload: Modules that the workers of this job import when they start.
        share: The directories that they see live.

    Attributes:
        first_message: The message that the session must send to the node first.

    Raises:
        NotRunningError: The node's process has exited.
    """

    def __init__(
        self,
        record: dict[str, Any],
        kind: str,
        *,
        is_private: bool,
        namespace: str,
        preload: Sequence[str] = (),
        share: Share | None = None,
    ) -> None:
        node_id = bytes.fromhex(record["node"])
        self.record, self.kind, self.namespace = record, kind, namespace
        self.run_dir = rundir.RunDir(record["path"])
        self.me = local_peer(node_id, os.urandom(TOKEN_BYTES))
        self._node = node_peer(node_id)
        self.began = job_config()
        config = {**self.began, "namespace": namespace, "preload": list(preload), "driver": self.me}
        self.share = share
        if share is not None:
            config["share"] = list(share)
            if not is_private and (kinds := os.environ.get(JOB_NAMESPACES_VARIABLE, "").split()):
                from zmesh._system import mounts

                config["share_locally"] = mounts.namespace_paths(os.getpid(), kinds)
            if not is_private and (rules := rules_of_job()):
                config["job_fence"] = rules
        self.has_own_namespaces = "share_locally" in config  # then even this host's detached actors lack its files
        if kind == "driver" and (record.get("relay") or not is_private):
            config |= state.shell_state(record["pid"])
        self.first_message: Hello | Demand = Hello(kind, os.getpid(), config)
        self.pidfd = processes.open_pidfd(record["pid"])
        if self.pidfd is None:
            raise NotRunningError(f"the node (pid {record['pid']}) ended while this program connected to it: try again")
        self.sockets = ClientSockets(self._node, self.run_dir.socket_of)
        self.sockets.open(self.me)  # this comes last, because the caller can close only a link that was constructed

    def close(self) -> None:
        """Close a link that no session has taken over. Its open sockets would keep the process from exiting."""
        self.sockets.close(0)
        if self.pidfd is not None:
            os.close(self.pidfd)

    def request_worker(self) -> None:
        """Register with the node now, and request one worker for tasks that need one CPU. Does not block.

        The responses wait in the sockets until the session reads them. The session's state machine does not know about
        the request, so the session's first message withdraws it. The worker is then like any that a client no longer
        needs: it stays attached for a short time, unless another client needs the CPU.
        """
        self.sockets.listen()
        shape = {"CPU": UNIT}
        for message in (self.first_message, Demand(self.me, shape, workers=1)):
            self.sockets.send(self._node, encode(message))
        self.first_message = Demand(self.me, shape, workers=0)
