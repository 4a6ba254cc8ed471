"""Meshes of several real nodes on one machine, and tasks that report the node on which they ran."""

import contextlib
import os
import pathlib
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import zmesh
from tests.until import HANGS_S
from zmesh import lifecycle
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

ZMESH = [os.path.join(os.path.dirname(sys.executable), "zmesh")]


class Nodes:
    """Nodes of one mesh on this machine."""

    def __init__(self) -> None:
        self.all: list[lifecycle.RunningNode] = []

    def start(self, **settings: Any) -> lifecycle.RunningNode:
        """Start another node. It joins the first unless `join` is given."""
        if self.all and "join" not in settings:
            settings["join"] = [lifecycle.parse_address(self.all[0].address)]
        settings = {"num_cpus": 1, "store_bytes": 1 << 28} | settings
        node = lifecycle.start(f"n{len(self.all)}", settings)
        self.all.append(node)
        return node

    def await_members(self, node: lifecycle.RunningNode, count: int, seconds: float = HANGS_S) -> list[dict[str, Any]]:
        """Wait until a node sees exactly `count` live members."""
        deadline = time.monotonic() + seconds
        while True:
            members = lifecycle.status(node.name)["members"]
            living = [member for member in members if member["state"] in ("alive", "suspect")]
            if len(living) == count:
                return members
            assert time.monotonic() < deadline, members
            time.sleep(0.02)

    def close(self) -> None:
        """Stop all nodes in parallel, since draining is slow, and check that none has logged a crash."""

        def stop(node: lifecycle.RunningNode) -> None:
            with contextlib.suppress(zmesh.exceptions.NotRunningError):
                lifecycle.stop(node.name)

        with ThreadPoolExecutor(max(1, len(self.all))) as pool:
            list(pool.map(stop, self.all))
        logs = [log.read_text() for log in pathlib.Path(os.environ["XDG_RUNTIME_DIR"]).glob("zmesh/*/log")]
        crashes = [log for log in logs if "Traceback" in log]
        assert not crashes, crashes


@contextlib.contextmanager
def nodes_in(folder: pathlib.Path) -> Iterator[Nodes]:
    """A mesh with a key and a runtime directory of its own."""
    with pytest.MonkeyPatch.context() as patch:
        for name in ("XDG_RUNTIME_DIR", "XDG_CONFIG_HOME"):
            directory = folder / name[4:7].lower()
            directory.mkdir(mode=0o700)
            patch.setenv(name, str(directory))
        mesh = Nodes()
        try:
            yield mesh
        finally:
            try:
                zmesh.shutdown()
            finally:
                mesh.close()


@pytest.fixture
def nodes(tmp_path: pathlib.Path) -> Iterator[Nodes]:
    with nodes_in(tmp_path) as mesh:
        yield mesh


@zmesh.remote
def where(seconds: float = 0.0) -> str:
    time.sleep(seconds)
    return zmesh.get_runtime_context().get_node_id()


@zmesh.remote
def total(array: Any) -> tuple[float, str]:
    return float(array.sum()), zmesh.get_runtime_context().get_node_id()


def on(node: lifecycle.RunningNode, **options: Any) -> dict[str, Any]:
    return {"scheduling_strategy": NodeAffinitySchedulingStrategy(node.id), **options}
