"""A node's part in shared directories: which hosts work for a job, and where the news of changed files goes."""

import random

import pytest

from tests.core.roles.node_harness import CPU, DRIVER, NODE, Host
from zmesh._core.effects import Send
from zmesh._core.scheduling.remote_nodes import UNDECIDED
from zmesh._wire import messages as m
from zmesh._wire.ids import node_peer

MEMBERS = [letter * 8 for letter in (b"a", b"b", b"c")]
REMOTE_JOB = MEMBERS[0] + b"program."


class Sharing(Host):
    def join(self, member, can_mount):
        self.core.shares.member_up(member, can_mount)
        self.core.member_up(member, CPU, self.now)

    def start_program(self):
        config = {"cwd": "/here", "sys_path": [], "share": {"directories": ["/here"]}, "driver": DRIVER}
        self.core.receive(DRIVER, m.Hello("driver", 5, config), self.now)

    def hear(self, member, message):
        self.core.shares.node_handlers[type(message)](member, message, self.now)

    def sent(self, kind):
        found = [(e.to, e.message) for e in self.effects if isinstance(e, Send) and isinstance(e.message, kind)]
        self.effects.clear()
        return found


@pytest.mark.parametrize("seed", range(30))
def test_a_host_that_cannot_mount_is_left_out_until_it_has_found_the_directories(seed):
    rng, host = random.Random(seed), Sharing()
    members, expected, is_running = {}, {}, False
    for _ in range(30):
        member, event = rng.choice(MEMBERS), rng.choice(["join", "join", "answer", "answer", "leave", "start"])
        asked = set()
        if event == "join" and member not in members:
            members[member] = rng.random() < 0.3
            host.join(member, members[member])
            asked = {member} if is_running and not members[member] else set()
        elif event == "start" and not is_running:
            is_running = True
            host.start_program()
            asked = {member for member, can_mount in members.items() if not can_mount}
        elif event == "leave" and member in members:
            host.core.member_down(member, "it has died", host.now)
            host.core.shares.member_down(member)
            del members[member]
            expected.pop(member, None)
        elif event == "answer" and member in members:
            problem = rng.choice(["", "no FUSE"])
            host.hear(member, m.ShareChecked(DRIVER, problem))
            is_first = expected.get(member) == UNDECIDED
            assert len(host.sent(m.Warned)) == bool(is_first and problem)
            if is_first:
                del expected[member]
                expected |= {member: problem} if problem else {}
        assert {to for to, _ in host.sent(m.CheckShare)} == set(map(node_peer, asked))
        expected |= dict.fromkeys(asked, UNDECIDED)
        assert host.core.remote_nodes.left_out.get(DRIVER, {}) == expected


def test_a_check_passes_only_for_a_known_program_that_shares():
    host, config = Sharing(), {"share": {"directories": ["/here"]}, "driver": REMOTE_JOB}
    host.hear(MEMBERS[0], m.CheckShare(REMOTE_JOB, {}))
    host.join(MEMBERS[0], True)
    host.hear(MEMBERS[0], m.CheckShare(REMOTE_JOB, config))
    assert [bool(reply.problem) for _, reply in host.sent(m.ShareChecked)] == [True, False]


def test_a_frame_for_a_program_that_has_ended_is_answered_once_with_an_empty_one():
    host = Sharing()
    host.join(MEMBERS[0], True)
    host.hear(MEMBERS[0], m.ShareFrame(DRIVER, b"read"))
    host.hear(MEMBERS[0], m.ShareFrame(DRIVER, b""))
    assert host.sent(m.ShareFrame) == [(node_peer(MEMBERS[0]), m.ShareFrame(DRIVER, b""))]
    host.start_program()
    host.hear(MEMBERS[0], m.ShareFrame(DRIVER, b"read"))
    assert host.sent(m.ShareFrame) == []
    assert not host.core.shares.send(DRIVER, MEMBERS[1], b"for a stranger")


def test_a_changed_input_reaches_the_owner_of_its_task():
    host = Sharing()
    host.start_program()
    host.demand(1)
    (worker,) = host.start_workers()
    change = m.InputChanged(DRIVER, worker, 7, "/here/table.csv")
    host.core.receive(worker, change, host.now)
    host.hear(MEMBERS[0], change)
    host.core.shares.changes_input(DRIVER, 99, "/here/of/another/process")
    assert host.sent(m.InputChanged) == [(DRIVER, change)] * 2


def test_a_program_learns_of_unfinished_and_lost_writes():
    host = Sharing()
    host.start_program()
    host.core.receive(DRIVER, m.NameWrites(3, [NODE]), host.now)
    assert host.sent(m.WritesNamed) == [(DRIVER, m.WritesNamed(3, []))]
    host.core.shares.writes_lost(DRIVER, "out.csv is incomplete")
    assert host.sent(m.WritesLost) == [(DRIVER, m.WritesLost("out.csv is incomplete"))]
