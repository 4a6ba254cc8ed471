"""Monitoring queries are forwarded along a tree, merged on the way back, and tolerate unresponsive nodes."""

import random
from collections import deque
from typing import Any

import pytest

from zmesh._core.effects import Send
from zmesh._core.host_calls import HostCalls
from zmesh._core.monitoring.node_side import (
    FAN_OUT,
    REPLY_TIMEOUT_S,
    SKIP_LATE_CLIENT_S,
    NodeMonitoring,
    split_into_subtrees,
)
from zmesh._core.timers import Timers
from zmesh._wire.codec import checked, encode
from zmesh._wire.ids import node_peer
from zmesh._wire.messages.monitoring import Query, QueryReply
from zmesh._wire.rows import FailureGroup, FunctionStats, MetricSample, PendingGroup, of_type, pack_rows, unpack_rows
from zmesh._wire.schema import AMOUNT_MAX

REQUESTER = b"asker of 16 byte"
WALL = 1.8e9


class Net:
    """Nodes that only handle monitoring queries. Node number n reports n runs of `f`."""

    def __init__(self, count: int, dead: tuple[int, ...] = (), skew: dict[int, float] | None = None) -> None:
        self.nodes = [number.to_bytes(8, "big") for number in range(1, count + 1)]
        self.now = 100.0
        self.effects: dict[bytes, list[Any]] = {node: [] for node in self.nodes}
        self.timers = {node: Timers() for node in self.nodes}
        self.sent = dict.fromkeys(self.nodes, 0)
        self.steps: dict[bytes, int] = {REQUESTER: 0}
        self.dead = [self.nodes[number] for number in dead]
        self.reply: QueryReply | None = None
        self.monitoring = {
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
        def recorded(query: Query, clock: float, now: float) -> tuple[list[Any], int]:
            ended, node = now + clock - 1.0, (number + 1).to_bytes(8, "big")
            failure = FailureGroup(
                f"g{number % 3}", "KeyError", "a.py:1", 1, ended, ended, [node], "", REQUESTER, number
            )
            return [FunctionStats("f", runs=number + 1, total_s=0.5, longest_s=number), failure], 0

        return HostCalls(recorded=recorded, clock=lambda: WALL + skew)

    def query(self, limit: int = 10) -> QueryReply:
        """Query all nodes, dividing them into subtrees as an observer does."""
        subtrees, results = split_into_subtrees(self.nodes), []
        for first, *others in subtrees:
            self.reply = None
            query = Query(1, ["function", "failure"], {}, 0.0, limit, WALL + self.now, others)
            self._run(first, query)
            results.append(self.reply)
        replies = [reply for reply in results if reply is not None]
        return QueryReply(
            1, [row for reply in replies for row in reply.rows], 0, [text for reply in replies for text in reply.silent]
        )

    def _run(self, first: bytes, query: Query) -> None:
        queue: deque[tuple[bytes, bytes, bytes]] = deque([(REQUESTER, first, encode(query))])
        while queue or self.reply is None:
            if not queue:
                self.now = min(due for pending in self.timers.values() if (due := pending.next_deadline()) is not None)
                for timers in self.timers.values():
                    timers.tick(self.now)
            else:
                source, to, frame = queue.popleft()
                message = checked(frame)
                if to in self.dead:
                    continue
                if type(message) is Query:
                    self.steps[node_peer(to)] = self.steps[source] + 1
                handle = (
                    self.monitoring[to].handle_query if type(message) is Query else self.monitoring[to].handle_reply
                )
                handle(source, message, self.now)
            for node, effects in self.effects.items():
                for effect in effects:
                    assert type(effect) is Send
                    self.sent[node] += 1
                    if effect.to == REQUESTER:
                        self.reply = checked(encode(effect.message))
                    else:
                        queue.append((node_peer(node), effect.to[:8], encode(effect.message)))
                effects.clear()


def test_query_reaches_a_thousand_nodes_in_two_hops_with_bounded_fan_out() -> None:
    net = Net(1000)
    reply = net.query()
    assert sum(row.runs for row in of_type(FunctionStats, unpack_rows(reply.rows))) == sum(range(1, 1001))
    assert sum(row.count for row in of_type(FailureGroup, unpack_rows(reply.rows))) == 1000
    assert len(reply.rows) <= FAN_OUT * 4
    assert max(net.sent.values()) <= FAN_OUT + 1
    assert max(net.steps.values()) == 2
    assert reply.silent == []


def test_unresponsive_nodes_are_reported_and_other_replies_are_merged() -> None:
    net = Net(100, dead=(40, 77))
    reply = net.query()
    assert sorted(reply.silent) == [f"node {node.hex()} did not respond in time" for node in net.dead]
    assert sum(row.runs for row in of_type(FunctionStats, unpack_rows(reply.rows))) == sum(range(1, 101)) - 41 - 78


def test_monitoring_queries_report_and_skip_a_client_that_timed_out_earlier() -> None:
    """Otherwise a suspended program would delay each query by a second, and receive them all when it resumes."""
    node, client = b"the node", b"client 16 bytes."
    effects: list[Any] = []
    timers = Timers()
    host = HostCalls(recorded=lambda query, clock, now: ([], 0), clock=lambda: WALL)
    monitoring = NodeMonitoring(node, host, effects, timers, clients=lambda _: {client: 7})

    def send_query(now: float) -> list[Any]:
        """Send a query, and return the messages that the node sends immediately."""
        effects.clear()
        monitoring.handle_query(REQUESTER, Query(1, ["open"], {}, 0.0, 10, WALL + now, []), now)
        return [(effect.to, effect.message) for effect in effects]

    ((recipient, forwarded),) = send_query(0.0)
    assert recipient == client
    timers.tick(REPLY_TIMEOUT_S)
    warnings = effects[-1].message.silent
    assert warnings == [f"process 7 of node {node.hex()} did not respond in time"]
    assert [(to, message.silent) for to, message in send_query(2.0)] == [(REQUESTER, warnings)]
    monitoring.handle_reply(client, QueryReply(forwarded.request, []), 3.0)  # the client resumes
    assert [to for to, _ in send_query(3.0)] == [client]
    timers.tick(3.0 + REPLY_TIMEOUT_S)
    assert [to for to, _ in send_query(5.0 + SKIP_LATE_CLIENT_S)] == [client]


def test_suspended_client_is_reported_immediately() -> None:
    node, effects = b"the node", list[Any]()
    monitoring = NodeMonitoring(
        node, HostCalls(is_stopped=lambda pid: pid == 7), effects, Timers(), clients=lambda _: {REQUESTER: 7}
    )
    monitoring.handle_query(REQUESTER, Query(1, ["open"], {}, 0.0, 10, 0.0, []), 0.0)
    (reply,) = effects
    assert reply.message.silent == [f"process 7 of node {node.hex()} is suspended: `kill -CONT 7` resumes it"]


def test_skewed_timestamps_are_converted_to_the_clock_of_the_requester() -> None:
    reply = Net(60, skew={number: random.Random(number).choice((-3600.0, 0.0, 3600.0)) for number in range(60)}).query()
    ends = [row.last_at for row in of_type(FailureGroup, unpack_rows(reply.rows))]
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
        checked(encode(QueryReply(1, rows)))


def query_node_with_one_client(filters: dict[str, Any], client_rows: list[Any]) -> QueryReply:
    """Return the reply of a node whose client responds with these rows. Every message passes through the codec."""
    client, effects = b"client 16 bytes.", list[Any]()
    monitoring = NodeMonitoring(b"the node", HostCalls(), effects, Timers(), clients=lambda _: {client: 7})
    monitoring.handle_query(REQUESTER, checked(encode(Query(1, ["metric"], filters, 0.0, 10, 0.0, []))), 0.0)
    if effects[-1].to == client:
        response = QueryReply(effects.pop().message.request, pack_rows(client_rows))
        monitoring.handle_reply(client, checked(encode(response)), 0.0)
    (effect,) = effects
    return checked(encode(effect.message))


@pytest.mark.parametrize(
    ("name", "value"),
    [("tasks", 7), ("before", "now"), ("object", 1), ("object", b"short"), ("seconds", "a"), ("number", "a"), ("x", 1)],
)
def test_query_with_a_malformed_filter_is_refused(name: str, value: Any) -> None:
    (warning,) = query_node_with_one_client({name: value}, []).silent
    assert f"invalid value for the filter {name!r}" in warning


def test_valid_filters_are_accepted() -> None:
    filters = {"before": WALL, "seconds": 5, "object": bytes(28)}
    assert not query_node_with_one_client(filters, []).silent


def test_node_level_statistics_in_a_client_reply_are_discarded() -> None:
    sample = MetricSample("gauge", "depth", "", "", {}, 1.0, 0.0)
    assert unpack_rows(query_node_with_one_client({}, [FunctionStats("f"), sample]).rows) == [sample]


def test_sums_of_huge_counts_can_still_be_encoded() -> None:
    group = PendingGroup("f", "QUEUED", AMOUNT_MAX, "", "", 0, 0.0, REQUESTER, 1, 0.0)
    sample = MetricSample("counter", "rows", "", "", {}, 2**63, 0.0)
    groups, total = unpack_rows(query_node_with_one_client({}, [group, sample] * 20).rows)
    assert (groups.count, total.value) == (AMOUNT_MAX, 20 * 2.0**63)
