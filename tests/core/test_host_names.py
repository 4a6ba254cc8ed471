"""_core/host_names.py: the names that messages give to nodes."""

from zmesh._core import host_names


def test_the_node_that_was_heard_of_longest_ago_is_forgotten(monkeypatch):
    monkeypatch.setattr(host_names, "NAMES_MAX", 2)
    monkeypatch.setattr(host_names, "_names", {})
    for name in "abac":
        host_names.remember(name.encode(), name)
    assert [host_names.node_text(node) for node in (b"a", b"b", b"c")] == ["a (node 61)", "node 62", "c (node 63)"]
