"""_core/host_names.py: the names that messages give to nodes."""

from zmesh._core import host_names
from zmesh._core.waiting.transfers import transfer_text


def test_the_node_that_was_heard_of_longest_ago_is_forgotten(monkeypatch):
    monkeypatch.setattr(host_names, "NAMES_MAX", 2)
    monkeypatch.setattr(host_names, "_names", {})
    for name in "abac":
        host_names.remember(name.encode(), name)
    assert [host_names.node_text(node) for node in (b"a", b"b", b"c")] == ["a (node 61)", "node 62", "c (node 63)"]


def test_a_transfer_names_hosts_by_address_only_if_they_share_a_name(monkeypatch):
    monkeypatch.setattr(host_names, "_names", {})
    monkeypatch.setattr(host_names, "_addresses", {})
    a, b, c, restarted = (name * 8 for name in (b"a", b"b", b"c", b"d"))
    for node, name, address in ((a, "vm", "a:1"), (b, "vm", "b:1"), (c, "gpu", "c:1"), (restarted, "gpu", "c:1")):
        host_names.remember(node, name, address)
    objects = {b"1": (1, 2_000_000, a * 2), b"2": (2, 1_000_000, c * 2)}
    assert transfer_text(objects, b * 2).startswith("3.0 MB from a:1, gpu to b:1 (")
