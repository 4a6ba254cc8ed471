"""_core/scheduling/remote_nodes.py: why no member can run something."""

from zmesh._core.scheduling.remote_nodes import RemoteNodes
from zmesh._wire.constraints import NODE
from zmesh._wire.messages import UNIT

ME, OTHER, GONE = (bytes([number]) * 8 for number in (1, 2, 3))


def first_missing(shape):
    return next((f"no {name}" for name in shape if name != f"{NODE}{ME.hex()}"), None)


def test_node_affinity_error_blames_membership_only_if_the_node_is_unknown() -> None:
    nodes = RemoteNodes(ME, [])
    nodes.up(OTHER, {f"{NODE}{OTHER.hex()}": 1})
    for node in (ME, OTHER):
        assert nodes.explain({f"{NODE}{node.hex()}": 1, "lamp": 1}, first_missing).startswith("no lamp.")
    assert "is not a member" in nodes.explain({f"{NODE}{GONE.hex()}": 1}, first_missing)
    assert "remote client" in nodes.explain({f"{NODE}{ME.hex()}": 1}, lambda shape: "it has nothing")


def test_a_node_without_resources_names_the_largest_member():
    nodes = RemoteNodes(ME, [])
    nodes.up(OTHER, {"CPU": 2 * UNIT})
    nodes.up(GONE, {"CPU": UNIT})
    assert nodes.explain({"CPU": 3 * UNIT}, first_missing).startswith("it needs CPU 3, and the largest node has CPU 2")


def test_a_node_without_resources_names_the_one_that_no_member_has():
    nodes = RemoteNodes(ME, [])
    assert nodes.explain({"CPU": 1, "lamp": 1}, first_missing) == "no CPU"
    nodes.up(OTHER, {"CPU": 1})
    assert nodes.explain({"CPU": 1, "lamp": 1}, first_missing) == "no lamp. No other member can provide it either"
    nodes.up(GONE, {"lamp": 1})
    assert nodes.explain({"CPU": 1, "lamp": 1}, first_missing).startswith("no member has all of its resources together")
