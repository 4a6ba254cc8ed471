"""A node's part of a look: it reads what its workers have recorded, asks its clients for what waits, and adds it up.

Above FAN_OUT members a look is passed on: each node that is asked asks so many others, and adds up what they say. So a
thousand hosts are two steps, and no process hears from more than FAN_OUT others.
"""

from collections.abc import Callable
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Effect, Send
from zmesh._core.host_calls import HostCalls
from zmesh._core.monitoring.rows import Row, merge
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, PEER_ID_BYTES, NodeID, PeerID, node_peer
from zmesh._wire.messages.monitoring import Look, Seen

FAN_OUT = 32
ANSWER_S = 1.0  # a client that runs something else is waited for so long
AGAIN_S = 10.0  # one that has not answered is not asked again until it does, or until this time is over
PROFILE_S_MAX = 60.0
WHY_S = 2.0  # and if it asks others in its turn
STEP_S = 0.5  # and a node that asks others so much longer, for each step below it
SKEW_S = 2.0  # clocks of hosts that differ by less are taken as they are
LEAST_MAX = 50  # rows of a kind that a node may give, however many are asked
LOOKS_MAX = 256  # under way at once; more are answered with nothing
# {kind that clients answer: where its rows have times}
OF_CLIENTS: dict[str, tuple[int, ...]] = {
    "open": (7,),
    "task": (5,),
    "actor": (),
    "failure": (5, 6),
    "failed": (7, 8),
    "origin": (2,),
    "call": (),
    "why": (),
    "next": (),
    "metric": (7,),
    "told": (),
    "debug": (5,),
    "profile": (),
}


ORIGIN_BYTES = PEER_ID_BYTES + 8  # of a task: its owner and number
_STACKS = bytes(1)  # stands for the node itself among those that have not answered


@dataclass(slots=True)
class _Asked:
    """A look under way."""

    asker: PeerID
    look: Look
    clock: float  # what is to be added to the time here
    waiting: dict[PeerID, str]  # {process that has not answered: what it is, for the user}
    rows: list[Row]
    more: int
    silent: list[str]
    timer: int = 0


def shares(members: list[NodeID]) -> list[list[NodeID]]:
    """Divide members among those that are asked: no more than FAN_OUT lists, the first of each is asked for all."""
    return [members[at::FAN_OUT] for at in range(min(FAN_OUT, len(members)))]


def patience_s(members: int, what: list[str], filters: dict[str, Any]) -> float:
    """Return how long the answer for so many others may take. A profile takes as long as it was asked for."""
    seconds = WHY_S if "why" in what else ANSWER_S
    asked = filters.get("seconds", 0.0)
    seconds += min(max(0.0, asked), PROFILE_S_MAX) if isinstance(asked, float | int) else 0.0
    while members:
        seconds += STEP_S
        members = (members - 1) // FAN_OUT
    return seconds


class NodeMonitoring:
    """The looks that one node answers.

    Args:
        clients: the living clients that own tasks, with their pids.
    """

    def __init__(
        self,
        node: NodeID,
        host: HostCalls,
        effects: list[Effect],
        timers: Timers,
        *,
        clients: Callable[[], dict[PeerID, int]],
    ) -> None:
        self._node = node
        self._host = host
        self._effects = effects
        self._timers = timers
        self._clients = clients
        self._numbers = 0
        self._asked: dict[int, _Asked] = {}
        self._late: dict[PeerID, float] = {}  # {client that was late: until when it is not asked again}

    def request(self, peer: PeerID, message: Look, now: float) -> None:
        """Something watches."""
        if len(self._asked) >= LOOKS_MAX:
            self._effects.append(
                Send(peer, Seen(message.request, [], 0, [f"node {self._node.hex()} has too many monitoring requests"]))
            )
            return
        self._numbers += 1
        number = self._numbers
        clock = self._host.clock()
        apart = message.clock - clock - now
        if abs(apart) > SKEW_S:  # clocks an hour apart must not tear the picture
            clock += round(apart)  # whole seconds, so that the next look gives the same times
        rows, more = self._host.recorded(message, clock, now)
        asked = self._asked[number] = _Asked(peer, message, clock, {}, rows, more, [])
        here = [kind for kind in message.what if kind in OF_CLIENTS]
        if here:
            living = self._clients()
            self._late = {client: until for client, until in self._late.items() if client in living and until > now}
            tasks = message.filters.get("tasks", b"")  # only their owners know when they were submitted
            owners = {tasks[at : at + PEER_ID_BYTES]: True for at in range(0, len(tasks), ORIGIN_BYTES)}
            for client, pid in living.items():
                if owners and client not in owners:
                    continue
                what = f"process {pid} of node {self._node.hex()}"
                if self._host.is_stopped(pid):
                    asked.silent.append(f"{what} is suspended: `kill -CONT {pid}` resumes it")
                    continue
                if client in self._late:
                    asked.silent.append(_late(what))
                    continue
                asked.waiting[client] = what
                look = Look(number, here, message.filters, message.since, message.limit, message.clock, [])
                self._effects.append(Send(client, look))
        for first, *others in [*shares(list(message.members)), *([guest] for guest in self._host.guests())]:
            asked.waiting[node_peer(first)] = f"node {first.hex()}"
            limit = max(LEAST_MAX, message.limit // FAN_OUT)  # else this node would sort what 32 others found
            look = Look(number, list(message.what), message.filters, message.since, limit, clock + now, others)
            self._effects.append(Send(node_peer(first), look))
        if "text" in message.what:
            asked.waiting[_STACKS] = f"some process of node {self._node.hex()}"
            pid = message.filters.get("pid", 0)
            self._host.stacks(pid if type(pid) is int else 0, lambda rows: self._read(number, rows))
        if asked.waiting:
            asked.timer = self._timers.set(
                now + patience_s(len(message.members), message.what, message.filters),
                lambda then: self._answer(number, then),
            )
        else:
            self._answer(number, now)

    def _read(self, number: int, rows: list[Row]) -> None:
        """The stacks of processes here were read."""
        self.answered(_STACKS, Seen(number, rows), 0.0)

    def answered(self, peer: PeerID, message: Seen, now: float) -> None:
        """A client or another node says what it has seen."""
        del now
        self._late.pop(peer, None)
        asked = self._asked.get(message.request)
        if asked is None or asked.waiting.pop(peer, None) is None:
            return
        rows = [list(row) for row in message.rows]
        if peer[NODE_ID_BYTES:].strip(b"\0"):  # a client of this host, which has the same monotonic clock
            here = f"{self._node.hex()} {self._clients().get(peer, 0)}"
            for row in rows:
                if row[0] == "open" and row[2] == "RUNNING":
                    row[4] = here
                for at in OF_CLIENTS[row[0]]:
                    row[at] += asked.clock
        asked.rows += rows
        asked.more += message.more
        asked.silent += message.silent
        if not asked.waiting:
            self._answer(message.request, 0.0)

    def _answer(self, number: int, now: float) -> None:
        asked = self._asked.pop(number)
        self._timers.cancel(asked.timer)
        self._late |= dict.fromkeys(asked.waiting, now + AGAIN_S)  # only those of clients count
        rows, more = merge(asked.rows, asked.look.limit)
        silent = [*asked.silent, *map(_late, asked.waiting.values())]
        self._effects.append(Send(asked.asker, Seen(asked.look.request, rows, asked.more + more, silent)))


def _late(what: str) -> str:
    return f"{what} did not respond in time"
