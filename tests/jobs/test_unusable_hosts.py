"""Jobs in a mesh with a host that is alive, but cannot run them properly."""

import pytest

import zmesh
from tests.mesh.test_hosts import nodes_in
from tests.until import until
from zmesh._jobs import environment
from zmesh._jobs.client import Jobs
from zmesh._jobs.record import ranked
from zmesh.exceptions import ConfigError

DEFECTS = {
    "workers": "os.register_at_fork(after_in_child=lambda: os.path.exists(MARKER) and os._exit(1))",
    "disk": "make = tempfile.mkdtemp\n"
    "tempfile.mkdtemp = lambda **how: make(**how | ({'dir': os.devnull} if os.path.exists(MARKER) else {}))",
}


@pytest.mark.slow
@pytest.mark.parametrize("defect", DEFECTS)
def test_a_host_that_cannot_start_its_manager_blocks_no_job(defect, tmp_path_factory, monkeypatch):
    folder = tmp_path_factory.mktemp("two")
    marker = folder / "broken"
    (folder / "sitecustomize.py").write_text(f"import os, tempfile\nMARKER = {str(marker)!r}\n{DEFECTS[defect]}")
    with nodes_in(folder) as nodes:
        healthy = nodes.start()
        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPATH", str(folder))
            broken = nodes.start(resources={"scanner": 1})
        nodes.await_members(healthy, 2)
        marker.touch()
        with zmesh.init(healthy.name):
            jobs = Jobs()
            ids = {ranked(f"job{n}", [healthy.id, broken.id])[0]: f"job{n}" for n in range(50)}
            jobs.submit("true", job_id=ids[healthy.id], resources={"scanner": 1})
            jobs.submit("true", job_id=ids[broken.id])
            until(lambda: jobs.find(ids[broken.id]).state == "SUCCEEDED")
            until(lambda: f"{broken.id} cannot start a job manager" in jobs.find(ids[healthy.id]).why)
            marker.unlink()
            until(lambda: jobs.find(ids[healthy.id]).state == "SUCCEEDED")


def test_an_environment_that_an_older_host_would_ignore_is_refused(monkeypatch):
    member = {"state": "alive", "total": {"CPU": 1}, "version": "0.2.0", "address": "old:27700"}
    monkeypatch.setattr(environment.internal, "node_status", lambda: {"members": [member]})
    environment.check_supported({"env_vars": {"A": "1"}})
    with pytest.raises(ConfigError, match=r"old:27700.*'pip'"):
        environment.check_supported({"pip": ["numpy"]})
