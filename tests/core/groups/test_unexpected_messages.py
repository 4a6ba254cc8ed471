"""The coordinator tolerates extended and repeated messages."""

from tests.core.groups.harness import CPU, NODES, Net
from zmesh._wire.ids import node_peer
from zmesh._wire.messages.groups import ReleaseBundles, Reserved


def test_a_repeated_reservation_does_not_release_committed_bundles():
    net = Net(2)
    net.create(CPU, CPU, strategy="STRICT_SPREAD")
    net.run(0.1)
    assert net.state() == "CREATED"
    reserved = next(message for message in net.between_nodes if isinstance(message, Reserved))
    net.send(node_peer(NODES[1]), reserved, to=NODES[0])
    assert not any(isinstance(message, ReleaseBundles) for message in net.between_nodes)
