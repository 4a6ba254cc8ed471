"""Memory measurements, of this machine and of fake cgroups."""

import mmap
import os
from pathlib import Path

import pytest

from zmesh._runtime.node.memory import MemoryGauge
from zmesh._system import anonymous_bytes, cgroups


@pytest.fixture
def cgroup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A cgroup with a limit of 1000 bytes, whose child has no limit."""
    monkeypatch.setattr(cgroups, "PROC", str(tmp_path))
    (tmp_path / "cgroup").write_text("0::/inner\n")
    (tmp_path / "mountinfo").write_text(f"30 25 0:26 / {tmp_path} rw - cgroup2 cgroup2 rw\n")
    (tmp_path / "memory.max").write_text("1000\n")
    (tmp_path / "memory.current").write_text("900\n")
    (tmp_path / "memory.stat").write_text("anon 5\ninactive_file 100\n")
    return tmp_path


def test_cgroup_usage_excludes_reclaimable_cache(cgroup: Path) -> None:
    assert MemoryGauge().read(0) == 0.8
    (cgroup / "memory.current").write_text("1000\n")
    assert MemoryGauge().read(0) == 0.9


def test_unlimited_or_unreadable_cgroup_is_ignored(cgroup: Path) -> None:
    gauge = MemoryGauge()
    (cgroup / "memory.current").write_text("nonsense")
    assert 0 < gauge.read(0) < 0.8
    (cgroup / "memory.max").write_text("max\n")
    assert 0 < gauge.read(0) < 0.8
    assert 0 < MemoryGauge().read(0) < 0.8


def test_worker_memory_usage_is_measured_against_the_nodes_memory_limit() -> None:
    assert MemoryGauge(1000).read(2000) == 2.0


def test_shared_memory_does_not_count_as_private() -> None:
    before = anonymous_bytes(os.getpid())
    shared = mmap.mmap(-1, 50_000_000)
    shared[:] = b"x" * len(shared)
    assert anonymous_bytes(os.getpid()) - before < 60_000_000  # at most the temporary bytes object
    own = bytearray(os.urandom(1) * 100_000_000)
    assert anonymous_bytes(os.getpid()) - before >= 90_000_000
    del own
    assert anonymous_bytes(2**22 + 1) == 0
