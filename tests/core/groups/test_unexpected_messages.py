"""The coordinator tolerates extended and repeated messages."""

from tests.core.groups.test_coordinator import CPU, GROUP, NODES, Net


def test_extra_fields_of_a_gossiped_bundle_are_ignored():
    net = Net()
    net.create(CPU)
    coordinator = net.cores[NODES[0]].groups.coordinator
    coordinator.waiting_elsewhere[NODES[1]] = [("other", "PACK", [(CPU, 1, "extra")])]
    assert coordinator._others_wait(coordinator._groups[GROUP])
