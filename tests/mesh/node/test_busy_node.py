"""A node whose own clients never let it rest still handles its other descriptors."""

import os

import zmesh
from tests.mesh.nodes import nodes_in
from tests.until import HANGS_S

ALWAYS_BUSY = """
import sys, types

def patch(name, *_):
    sockets = getattr(sys.modules.get("zmesh._runtime.network.local_sockets"), "NodeSocket", None)
    if sockets and "zmesh._runtime.node.main" in sys.modules and not hasattr(sockets, "is_patched"):
        sockets.is_patched, sockets.is_touched = True, property(lambda self: True, lambda self, value: None)
        open({marker!r}, "w").close()

sys.meta_path.insert(0, types.SimpleNamespace(find_spec=patch))
"""


def test_a_node_that_always_has_local_messages_hears_other_hosts_and_starts_workers(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(ALWAYS_BUSY.format(marker=str(tmp_path / "patched")))
    with nodes_in(tmp_path) as nodes:
        first = nodes.start(num_cpus=0)
        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPATH", str(tmp_path), os.pathsep)
            nodes.start()
        assert (tmp_path / "patched").exists()
        with zmesh.init(first.name):
            assert zmesh.get(zmesh.remote(lambda: 1).remote(), timeout=HANGS_S) == 1
