"""A node's part in shared directories: where its frames and the news of changed files go."""

from tests.core.roles.node_harness import CPU, DRIVER, NODE, Host
from zmesh._core.effects import Send
from zmesh._wire import messages as m
from zmesh._wire.ids import node_peer

MEMBERS = [letter * 8 for letter in (b"a", b"b", b"c")]


class Sharing(Host):
    def join(self, member):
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


def test_a_frame_for_a_program_that_has_ended_is_answered_once_with_an_empty_one():
    host = Sharing()
    host.join(MEMBERS[0])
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
