"""_core/scheduling/remote_nodes.py: why no member can run something."""

from zmesh._core.scheduling.remote_nodes import RemoteNodes
from zmesh._wire.constraints import NODE

ME, OTHER, GONE = (bytes([number]) * 8 for number in (1, 2, 3))


def test_node_affinity_error_blames_membership_only_if_the_node_is_unknown() -> None:
    nodes = RemoteNodes(ME, [])
    nodes.up(OTHER, {f"{NODE}{OTHER.hex()}": 1})
    for node in (ME, OTHER):
        assert nodes.explain({f"{NODE}{node.hex()}": 1, "lamp": 1}, "no lamp") == "no lamp"
    assert "is not a member" in nodes.explain({f"{NODE}{GONE.hex()}": 1}, "no such node")
