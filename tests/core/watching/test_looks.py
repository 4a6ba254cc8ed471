"""Monitoring queries are forwarded along a tree, merged on the way back, and tolerate unresponsive nodes."""

import random
from collections import deque
from typing import Any

import pytest

from zmesh._core.effects import Send
from zmesh._core.host_calls import HostCalls
from zmesh._core.monitoring.node_side import AGAIN_S, ANSWER_S, FAN_OUT, NodeMonitoring, shares
from zmesh._core.timers import Timers
from zmesh._wire.codec import checked, encode
from zmesh._wire.ids import node_peer
from zmesh._wire.messages.monitoring import Look, Seen

ASKER = b"asker of 16 byte"
WALL = 1.8e9


class Net:
    """Nodes that only handle monitoring queries. Node number n reports n runs of `f`."""

    def __init__(self, count: int, dead: tuple[int, ...] = (), skew: dict[int, float] | None = None) -> None:
        self.nodes = [number.to_bytes(8, "big") for number in range(1, count + 1)]
        self.now = 100.0
        self.effects: dict[bytes, list[Any]] = {node: [] for node in self.nodes}
        self.timers = {node: Timers() for node in self.nodes}
        self.sent = dict.fromkeys(self.nodes, 0)
        self.steps: dict[bytes, int] = {ASKER: 0}
        self.dead = [self.nodes[number] for number in dead]
        self.answer: Seen | None = None
        self.looks = {
            node: NodeMonitoring(
                node,
                self._host(number, (skew or {}).get(number, 0.0)),
                self.effects[node],
                self.timers[node],
                clients=lambda _: {},
            )
            for number, node in enumerate(self.nodes)
        }

    @staticmethod
    def _host(number: int, skew: float) -> HostCalls:
        def recorded(look: Look, clock: float, now: float) -> tuple[list[Any], int]:
            ended, node = now + clock - 1.0, (number + 1).to_bytes(8, "big")
            failure = ["failure", f"g{number % 3}", "KeyError", "a.py:1", 1, ended, ended, [node], "", ASKER, number]
            return [["function", "f", number + 1, 0, 0, 0, 0.5, number, 0], failure], 0

        return HostCalls(recorded=recorded, clock=lambda: WALL + skew)

    def look(self, limit: int = 10) -> Seen:
        """Query all nodes, dividing them into subtrees as an observer does."""
        subtrees, answers = shares(self.nodes), []
        for first, *others in subtrees:
            self.answer = None
            look = Look(1, ["function", "failure"], {}, 0.0, limit, WALL + self.now, others)
            self._run(first, look)
            answers.append(self.answer)
        replies = [answer for answer in answers if answer is not None]
        return Seen(
            1, [row for reply in replies for row in reply.rows], 0, [text for reply in replies for text in reply.silent]
        )

    def _run(self, first: bytes, look: Look) -> None:
        queue: deque[tuple[bytes, bytes, bytes]] = deque([(ASKER, first, encode(look))])
        while queue or self.answer is None:
            if not queue:
                self.now = min(due for one in self.timers.values() if (due := one.next_deadline()) is not None)
                for timers in self.timers.values():
                    timers.tick(self.now)
            else:
                source, to, frame = queue.popleft()
                message = checked(frame)
                if to in self.dead:
                    continue
                if type(message) is Look:
                    self.steps[node_peer(to)] = self.steps[source] + 1
                handle = self.looks[to].request if type(message) is Look else self.looks[to].answered
                handle(source, message, self.now)
            for node, effects in self.effects.items():
                for effect in effects:
                    assert type(effect) is Send
                    self.sent[node] += 1
                    if effect.to == ASKER:
                        self.answer = checked(encode(effect.message))
                    else:
                        queue.append((node_peer(node), effect.to[:8], encode(effect.message)))
                effects.clear()


def test_query_reaches_a_thousand_nodes_in_two_hops_with_bounded_fan_out() -> None:
    net = Net(1000)
    seen = net.look()
    assert sum(row[2] for row in seen.rows if row[0] == "function") == sum(range(1, 1001))
    assert sum(row[4] for row in seen.rows if row[0] == "failure") == 1000
    assert len(seen.rows) <= FAN_OUT * 4
    assert max(net.sent.values()) <= FAN_OUT + 1
    assert max(net.steps.values()) == 2
    assert seen.silent == []


def test_unresponsive_nodes_are_reported_and_other_replies_are_merged() -> None:
    net = Net(100, dead=(40, 77))
    seen = net.look()
    assert sorted(seen.silent) == [f"node {node.hex()} did not respond in time" for node in net.dead]
    assert sum(row[2] for row in seen.rows if row[0] == "function") == sum(range(1, 101)) - 41 - 78


def test_client_that_timed_out_is_reported_and_skipped() -> None:
    """Otherwise a suspended program would delay each query by a second, and receive them all when it resumes."""
    node, client = b"the node", b"client 16 bytes."
    effects: list[Any] = []
    timers = Timers()
    host = HostCalls(recorded=lambda look, clock, now: ([], 0), clock=lambda: WALL)
    monitoring = NodeMonitoring(node, host, effects, timers, clients=lambda _: {client: 7})

    def ask(now: float) -> list[Any]:
        """Send a query, and return the messages that the node sends immediately."""
        effects.clear()
        monitoring.request(ASKER, Look(1, ["open"], {}, 0.0, 10, WALL + now, []), now)
        return [(effect.to, effect.message) for effect in effects]

    (asked,) = ask(0.0)
    assert asked[0] == client
    timers.tick(ANSWER_S)
    warnings = effects[-1].message.silent
    assert warnings == [f"process 7 of node {node.hex()} did not respond in time"]
    assert [(to, message.silent) for to, message in ask(2.0)] == [(ASKER, warnings)]
    monitoring.answered(client, Seen(asked[1].request, []), 3.0)  # the client resumes
    assert [to for to, _ in ask(3.0)] == [client]
    timers.tick(3.0 + ANSWER_S)
    assert [to for to, _ in ask(5.0 + AGAIN_S)] == [client]


def test_suspended_client_is_reported_immediately() -> None:
    node, effects = b"the node", list[Any]()
    monitoring = NodeMonitoring(
        node, HostCalls(is_stopped=lambda pid: pid == 7), effects, Timers(), clients=lambda _: {ASKER: 7}
    )
    monitoring.request(ASKER, Look(1, ["open"], {}, 0.0, 10, 0.0, []), 0.0)
    (answer,) = effects
    assert answer.message.silent == [f"process 7 of node {node.hex()} is suspended: `kill -CONT 7` resumes it"]


def test_skewed_timestamps_are_converted_to_the_clock_of_the_requester() -> None:
    seen = Net(60, skew={number: random.Random(number).choice((-3600.0, 0.0, 3600.0)) for number in range(60)}).look()
    ends = [row[6] for row in seen.rows if row[0] == "failure"]
    assert ends == pytest.approx([WALL + 99.0] * len(ends), abs=0.5)


@pytest.mark.parametrize(
    "rows",
    [
        [["nonsense", 1]],
        [["function", "f", -1, 0, 0, 0, 0.0, 0.0, 0]],
        [["failure"]],
        [["function", "f"]],
        [7],
        [[]],
        [["metric", "counter", "n", "", "", {}, "nan", 1.0]],
    ],
)
def test_malformed_rows_are_rejected_before_merging(rows: Any) -> None:
    with pytest.raises(Exception, match="malformed"):
        checked(encode(Seen(1, rows)))
