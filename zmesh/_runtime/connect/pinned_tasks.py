"""Runs zmesh's own functions on given nodes, however busy those are."""

import contextlib
from collections.abc import Callable
from time import monotonic
from typing import Any

from zmesh._base.tracebacks import ended_by_ctrl_c
from zmesh._core.shapes import host_of
from zmesh._runtime.files.tasks import DISCONNECTED, Originals
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.session.session import Session
from zmesh._wire.constraints import NODE
from zmesh._wire.ids import NodeID, node_peer
from zmesh._wire.messages import PENDING
from zmesh.exceptions import GetTimeoutError, MeshError, TaskError

STATUS_TIMEOUT_S = 5.0
_RESUME_S = 10.0  # a host has at least this long to reply after this machine was offline
_WAIT_MIN_S = 0.5  # a result that is ready at its deadline may still have to be copied to this host


class PinnedTasks:
    """Submits tasks that need no resources. From then on, the session no longer sends the program's files.

    Attributes:
        roots: The directories of which hosts may have copies.
        originals: The files that it has sent from them.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        sent = session.environments.sent
        self.roots = sent.directories() if sent else set()
        self.originals = sent.originals if sent else Originals()
        session.environments.forget_program()

    def submit(self, node: NodeID, function: Callable[..., Any], *args: Any) -> ObjectRef[Any] | None:
        """Start a task on a node. Return None if the node is not a member, or this process has lost its own."""
        session = self._session
        with contextlib.suppress(MeshError):
            if node_peer(node) == session.core.node or node in map(host_of, session.core.victim.totals):
                name = f"zmesh.{function.__name__}"
                session.core.tasks.unhandled.hidden[name] = True
                shape = {f"{NODE}{node.hex()}": 1}
                spec, _ = session.tasks.register(function, name, shape, 1, {"max_retries": 1}, (name, node))
                request: ObjectRef[Any] = session.tasks.submit(spec, args, {})
                return request
        return None

    def has_own_cpus(self) -> bool:
        """Return whether this process's node runs ordinary tasks."""
        with contextlib.suppress(MeshError):
            return bool(self._session.status(STATUS_TIMEOUT_S, brief=True)["resources"]["total"].get("CPU"))
        return False

    def nodes_by_host(self) -> dict[str, NodeID]:
        """Return a live node for each host name."""
        with contextlib.suppress(MeshError):
            members = self._session.status(STATUS_TIMEOUT_S, brief=True)["members"]
            usable = [one for one in members if one["state"] == "alive" and one["total"]]
            return {member.get("host", ""): bytes.fromhex(member["node"]) for member in usable}
        return {}

    def result(self, request: ObjectRef[Any] | None, deadline: float) -> Any:
        """Wait for the result of `submit` until a monotonic deadline, which is extended while this machine is offline.

        Raises:
            MeshError: There is none. The message is a clause that can follow "because".
        """
        if request is None:
            raise MeshError(DISCONNECTED)
        while True:
            began_s = monotonic()
            try:
                self._session.wait([request._entry], 1, max(0.0, deadline - began_s))
                if request._entry.status != PENDING:
                    return self._session.get([request._entry], max(_WAIT_MIN_S, deadline - monotonic()))[0]
            except GetTimeoutError:
                pass
            except TaskError as error:
                raise MeshError(f"that host failed with {error.cause!r}") from None
            except MeshError as error:
                raise MeshError(f"that host could not be asked: {error}") from None
            if not self._session.was_away(began_s - _RESUME_S, max(began_s, deadline)):
                break
            if ended_by_ctrl_c():
                raise MeshError("this machine is offline")
            deadline = monotonic() + _RESUME_S
        raise MeshError("that host did not respond in time")
