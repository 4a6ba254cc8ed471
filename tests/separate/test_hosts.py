"""The mode itself: tasks really run on other hosts, which share nothing with the program."""

import os
import socket
import subprocess
import sys

import zmesh
from tests.until import until


@zmesh.remote(num_cpus=1)
class Probe:
    def describe(self, path):
        return socket.gethostname(), os.environ["HOME"], os.path.exists(path)


def test_a_private_node_is_replaced_by_hosts_that_share_nothing(tmp_path, separate_hosts, request, monkeypatch):
    monkeypatch.setenv("ZMESH_PER_HOST", "/")
    earlier = set(separate_hosts.pids())  # such as a helper that `multiprocessing` has started for another test
    with zmesh.init("local", num_cpus=2) as context:
        assert bool(context["relay"]) == (request.config.option.separate_hosts == "client")
        assert zmesh.cluster_resources()["CPU"] == 2
        probes = [Probe.remote(), Probe.remote()]
        described = zmesh.get([probe.describe.remote(tmp_path) for probe in probes])
    assert sorted(described) == [(f"host-{i}", separate_hosts.home(i), False) for i in (1, 2)]
    until(lambda: set(separate_hosts.pids()) <= earlier)


def test_so_is_that_of_a_subprocess_whose_credentials_stay_on_its_host(tmp_path):
    code = """
import os, socket, zmesh
def describe():
    return socket.gethostname() == "host-0", os.environ.get("MY_TOKEN")
print(describe(), zmesh.get(zmesh.remote(describe).remote()))
"""
    environment = os.environ | {"MY_TOKEN": "1"}
    output = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, env=environment, text=True, timeout=60)
    assert output == "(True, '1') (False, None)\n"
