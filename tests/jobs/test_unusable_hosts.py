"""Jobs in a mesh with a host that is alive but broken, outdated or out of sync."""

import os
import signal

import pytest

import zmesh
from tests.mesh.nodes import nodes_in
from tests.until import until
from zmesh._jobs.client import Jobs
from zmesh._replication.record import ranked

DEFECTS = {
    "workers": "os.register_at_fork(after_in_child=lambda: os.path.exists(MARKER) and os._exit(1))",
    "disk": "make = tempfile.mkdtemp\n"
    "tempfile.mkdtemp = lambda **how: make(**how | ({'dir': os.devnull} if os.path.exists(MARKER) else {}))",
}


def start_broken(nodes, marker, defect):
    """Start a node that has a defect while the file `marker` exists."""
    marker.with_name("sitecustomize.py").write_text(f"import os, tempfile\nMARKER = {str(marker)!r}\n{DEFECTS[defect]}")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(marker.parent))
        broken = nodes.start(resources={"scanner": 1})
    nodes.await_members(nodes.all[0], len(nodes.all))
    marker.touch()
    return broken


@pytest.mark.slow
def test_a_host_that_cannot_start_its_supervisor_does_not_block_actor_failover(tmp_path_factory):
    folder = tmp_path_factory.mktemp("three")
    with nodes_in(folder) as nodes:
        healthy, creator = nodes.start(resources={"disk": 1}), nodes.start(resources={"disk": 1})
        start_broken(nodes, folder / "broken", "workers")
        with zmesh.init(creator.name):
            table = zmesh.remote(name="table", lifetime="detached", max_restarts=3, resources={"disk": 1})(dict)
            assert zmesh.get(table.remote(key=1).get.remote("key")) == 1
        os.kill(creator.pid, signal.SIGKILL)
        nodes.await_members(healthy, 2)
        with zmesh.init(healthy.name):
            assert zmesh.get(zmesh.get_actor("table").get.remote("key")) == 1


@pytest.mark.slow
@pytest.mark.parametrize("defect", DEFECTS)
@pytest.mark.expects_warnings("jobs.few_copies")
def test_a_host_that_cannot_start_its_job_manager_does_not_block_jobs(defect, tmp_path_factory):
    folder = tmp_path_factory.mktemp("two")
    marker = folder / "broken"
    with nodes_in(folder) as nodes:
        healthy = nodes.start()
        broken = start_broken(nodes, marker, defect)
        with zmesh.init(healthy.name):
            jobs = Jobs()
            job_led_by = {ranked(f"job{n}", [healthy.id, broken.id])[0]: f"job{n}" for n in range(50)}
            jobs.submit("true", job_id=job_led_by[healthy.id], resources={"scanner": 1})
            jobs.submit("true", job_id=job_led_by[broken.id])
            until(lambda: jobs.find(job_led_by[broken.id]).state == "SUCCEEDED")
            until(lambda: f"{broken.id} cannot start a job manager" in jobs.find(job_led_by[healthy.id]).why)
            marker.unlink()
            until(lambda: jobs.find(job_led_by[healthy.id]).state == "SUCCEEDED")
