"""The interface through which a node's core queries its process and host."""

from collections.abc import Callable
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Address
from zmesh._core.records import Executing
from zmesh._wire.ids import NodeID, PeerID
from zmesh._wire.messages.monitoring import Query


@dataclass(slots=True)
class HostCalls:
    """Callbacks into the runtime. The defaults describe an idle host without other members.

    Args:
        pid: The PID of the node process.
        python: The Python version of local workers, such as "3.11". Code pickled by another version is rejected.
        black_box: Reads the shared-memory status record of the worker in a slot. Returns None if that worker has never
            run user code.
        label: Takes a worker's slot, and returns the name of that worker's current or most recent function.
        is_own_work: Likewise, returns whether that is zmesh's own work.
        reserve, release: Reserve and free bytes of the store for inline values.
        segment_state: Returns a segment's Residency, or None if it is unknown; see _core/store/spilling.py.
        has_segments: Returns whether this node stores any segment that a given process wrote.
        has_job_files: Returns whether the copy in which a submitted command has run has files to be fetched.
        address: Returns the address at which remote drivers can connect to this node, or None.
        announce: Called with (load, now, urgent) to gossip this node's load to all members.
        members: Returns a description of each member, for the node's status report.
        packages: Returns the version of each installed distribution, for the node's status report.
        conda_packages: Returns the names of the conda packages, likewise.
        tables: Returns the size of each internal table, for the node's status report.
        guests: Returns, by node ID, the load of each guest node whose traffic this node relays. No other member
            receives those load reports.
        offline: Returns a description of each remote client that is offline, for the node's status report.
        clock: Returns the offset from the core's clock to Unix time.
        stacks: Reads the stacks of one local process, or of all local processes if the PID is 0. Passes the resulting
            rows to a callback.
        is_stopped: Returns whether the local process with a given PID is suspended.
        is_output_blocked: Returns whether a worker is unable to print because the driver is not reading the output.
        recorded: Called with (query, clock, now). Returns the rows that workers have recorded, and the number of rows
            omitted.
        keep: Stores the rows of a Keep message, which has arrived at the given time.
        relay: Returns the member that relays for this node, or b"" if this is not a remote client's node.
        share_ability: What this host can mount, and what limits that; see _runtime/share/ability.py.
        share_frame: Called with (job, node, frame) to pass another node's frame to the agent of shared directories.
        drain_writes: Called with (job, PID, callback) before a worker is killed at exit, to let it finish shared files.
        name_writes: Called with (job, hosts, callback) to learn which shared files of a local job those are writing.
        waits_for_share: Called with (job, PID). Returns whether that worker waits for the program's machine.
        share_peer_gone, stop_share: Tell the agents that the link to a node, or a job, has ended.
    """

    pid: int = 0
    python: str = ""
    black_box: Callable[[int], Executing | None] = lambda slot: None
    label: Callable[[int], str] = lambda slot: ""
    is_own_work: Callable[[int], bool] = lambda slot: False
    reserve: Callable[[int], bool] = lambda nbytes: True
    release: Callable[[int], None] = lambda nbytes: None
    segment_state: Callable[[int], str | None] = lambda segment: "resident"
    has_segments: Callable[[PeerID], bool] = lambda peer: True
    has_job_files: Callable[[bytes], bool] = lambda copy: False
    address: Callable[[], Address | None] = lambda: None
    announce: Callable[[dict[str, Any], float, bool], None] = lambda load, now, urgent: None
    members: Callable[[], list[Any]] = list
    packages: Callable[[], dict[str, str]] = dict
    conda_packages: Callable[[], list[str]] = list
    tables: Callable[[], dict[str, int]] = dict
    guests: Callable[[], dict[NodeID, dict[str, Any]]] = dict
    offline: Callable[[], list[dict[str, Any]]] = list
    clock: Callable[[], float] = float
    stacks: Callable[[int, Callable[[list[Any]], None]], None] = lambda pid, then: then([])
    is_stopped: Callable[[int], bool] = lambda pid: False
    is_output_blocked: Callable[[PeerID], bool] = lambda worker: False
    recorded: Callable[[Query, float, float], tuple[list[Any], int]] = lambda query, clock, now: ([], 0)
    keep: Callable[[list[Any], float], None] = lambda rows, now: None
    relay: Callable[[], NodeID] = bytes
    share_ability: tuple[str, ...] = ()
    share_frame: Callable[[PeerID, NodeID, bytes], None] = lambda job, node, frame: None
    drain_writes: Callable[[PeerID, int, Callable[[], None]], None] = lambda job, pid, then: then()
    name_writes: Callable[[PeerID, list[NodeID], Callable[[list[str]], None]], None] = lambda job, hosts, then: then([])
    waits_for_share: Callable[[PeerID, int], bool] = lambda job, pid: False
    share_peer_gone: Callable[[NodeID], None] = lambda node: None
    stop_share: Callable[[PeerID], None] = lambda job: None

    def executing(self, slot: int) -> Executing | None:
        """Return the task that the worker in this slot is running, or None if the worker is idle."""
        box = self.black_box(slot)
        return None if box is None or box.finished else box

    def is_foreign(self, python: str) -> bool:
        """Return whether pickles from this minor version of Python may fail to load here."""
        return bool(python and self.python and python != self.python)
