"""When a node tells the others that it has a backlog."""

from tests.core.roles.node_harness import CPU, Host
from zmesh._core.roles.remote_work import AMOUNTS_INTERVAL_S


def test_new_resources_are_announced_at_once_and_new_amounts_after_a_short_delay():
    host, announced = Host(), []
    host.core.remote_work._host.announce = lambda load, now, urgent: announced.append(len(load["backlog"]))
    host.core.member_up(b"far away", CPU | {"disk": 9, "tape": 9}, 0.0)
    host.driver()
    announced.clear()
    for shape in ({"disk": 1}, {"tape": 1}, {"disk": 2}, {"disk": 3}):
        host.demand(1, shape)
    assert announced == [1, 2]
    host.pass_time(AMOUNTS_INTERVAL_S)
    assert announced == [1, 2, 4]
