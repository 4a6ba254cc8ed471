"""CPU and memory limits, in the cgroup layouts of containers, SLURM and systemd."""

import os

import pytest

from zmesh._runtime.host import capacity
from zmesh._runtime.node.memory import MemoryGauge
from zmesh._system import cgroups
from zmesh._wire.constraints import UNIT

GIB = 1 << 30
V2 = "30 25 0:26 / {top}/v2 rw shared:4 - cgroup2 cgroup2 rw,nsdelegate\n"
V1 = (
    "31 25 0:27 {root} {top}/cpuset rw - cgroup cgroup rw,cpuset\n"
    "32 25 0:28 {root} {top}/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n"
    "33 25 0:29 {root} {top}/memory rw - cgroup cgroup rw,memory\n"
)
IN_V1 = "5:cpuset:/\n4:memory:{path}\n3:cpu,cpuacct:{path}\n0::/elsewhere\n"


@pytest.fixture
def layout(tmp_path, monkeypatch):
    monkeypatch.setattr(cgroups, "PROC", str(tmp_path))
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: range(8))
    monkeypatch.setattr(capacity, "physical_memory_bytes", lambda: 24 * GIB)
    top = tmp_path / "with space"

    def create(membership, mounts, files, root="/"):
        (tmp_path / "cgroup").write_text(membership)
        (tmp_path / "mountinfo").write_text(mounts.format(top=str(top).replace(" ", "\\040"), root=root))
        for name, text in files.items():
            (top / name).parent.mkdir(parents=True, exist_ok=True)
            (top / name).write_text(f"{text}\n")

    return create


def offered():
    total = capacity.total_resources({})
    return total["CPU"] / UNIT, total["memory"] / UNIT / GIB


def v1_limits(path, quota, memory):
    cpu = {f"cpu,cpuacct{path}/cpu.cfs_quota_us": quota, f"cpu,cpuacct{path}/cpu.cfs_period_us": 100_000}
    return cpu | {f"memory{path}/memory.limit_in_bytes": memory}


@pytest.mark.parametrize("level", ["", "/slurm", "/slurm/job:7"])
def test_smallest_limit_in_the_cgroup_v2_hierarchy_applies(layout, level):
    files = {"v2/slurm/cpu.max": "400000 100000", "v2/slurm/memory.max": 4 * GIB, "v2/other/memory.max": GIB}
    files |= {"v2/slurm/job:7/cpu.max": "max 100000", "v2/slurm/job:7/memory.max": "max"}
    layout("0::/slurm/job:7\n", V2, files | {f"v2{level}/cpu.max": "150000 100000", f"v2{level}/memory.max": 2 * GIB})
    assert offered() == (2, 2)
    assert capacity.store_bytes({}) == int(0.3 * 2 * GIB)


@pytest.mark.parametrize("level", ["", "/slurm", "/slurm/job"])
def test_smallest_limit_in_the_cgroup_v1_hierarchy_applies(layout, level):
    files = v1_limits("/slurm", 400_000, 4 * GIB) | v1_limits("/slurm/job", -1, 9223372036854771712)
    layout(IN_V1.format(path="/slurm/job"), V2 + V1, files | v1_limits(level, 50_000, 2 * GIB))
    assert offered() == (1, 2)


@pytest.mark.parametrize(("path", "level"), [("/docker/a", ""), ("/docker/a/job", "/job"), ("/../other", "")])
def test_limits_are_detected_in_a_container_that_sees_only_its_own_cgroup(layout, path, level):
    layout(IN_V1.format(path=path), V1, v1_limits(level, 300_000, GIB), root="/docker/a")
    assert offered() == (3, 1)


@pytest.mark.parametrize("text", ["max", "", "nonsense", "900000 0", str(100 * GIB)])
def test_machine_resources_are_used_if_the_cgroup_limit_is_missing_or_invalid(layout, text):
    layout("0::/\n", V2, {"v2/cpu.max": text, "v2/memory.max": text})
    assert offered() == (8, 24)


def test_a_host_without_cgroups_has_no_limits(layout):
    assert offered() == (8, 24)


def test_memory_monitor_excludes_the_file_cache_from_cgroup_v1_usage(layout):
    stat = "inactive_file 1\ntotal_inactive_file 300\ntotal_active_file 200"
    usage = {"memory/job/memory.usage_in_bytes": 1490, "memory/job/memory.stat": stat}
    layout(IN_V1.format(path="/job/step"), V1, v1_limits("/job", -1, 1000) | usage)
    assert MemoryGauge().read(0) == 0.99
