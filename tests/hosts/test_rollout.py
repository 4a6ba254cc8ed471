"""_install/rollout.py and together.py: what happens to the other hosts after a failure on one."""

import itertools
from unittest import mock

import pytest

import zmesh
from tests.releases.history import LAST_VERSION
from zmesh._install import rollout, together
from zmesh.exceptions import MeshError


@pytest.mark.parametrize(("is_down", "switched", "failed"), [(False, "abc", "b"), (True, "ab", "bc")])
def test_a_rollout_stops_only_if_it_has_lost_a_node(monkeypatch, is_down, switched, failed):
    calls = []

    def call(self, host, script, request):
        if request.get("step") == "examine":
            return {}
        calls.append(host)
        return {"error": "the node did not start", "is_down": is_down} if host == "b" else {"restarted": True}

    monkeypatch.setattr(rollout, "_find_uv", lambda: "uv")
    monkeypatch.setattr(rollout.subprocess, "check_output", lambda *_, **__: "uv 1.0")
    monkeypatch.setattr(rollout.packages, "take_inventory", lambda *_: mock.Mock(notes=[]))
    monkeypatch.setattr(rollout._Rollout, "build", lambda self, host: self._environments.update({host: "env"}))
    monkeypatch.setattr(rollout._Rollout, "_call", call)
    errors = rollout.install(list("abc"), "default", {}, (), *[mock.Mock()] * 4)
    assert ("".join(calls), "".join(errors)) == (switched, failed)
    assert ("because the node of b did not start again" in errors.get("c", "")) == is_down


class Hosts:
    """A model of three hosts, whose names are their addresses.

    Args:
        fails: The (step, host) that fail, where "start old" is a step of its own.
        units: The hosts that ignore the seeds, and join each other.
    """

    def __init__(self, fails=(), units=""):
        self.fails, self.units, self.stopped = set(fails), units, {}
        self.running = dict.fromkeys("abc", (LAST_VERSION, "old mesh"))

    def nodes(self):
        versions = self.stopped | {host: version for host, (version, _) in self.running.items()}
        return {
            host: together.Node(versions[host], host, host * (host in self.running), host in self.units)
            for host in "abc"
        }

    def restart(self, join=()):
        return together.restart(self.nodes(), join, self.step, mock.Mock())

    def step(self, step, hosts, arguments):
        step = "start old" if arguments.get("is_old") else step
        return {host: self.take(step, host, arguments) for host in sorted(hosts, key=lambda one: one not in self.units)}

    def take(self, step, host, arguments):
        if (step, host) in self.fails:
            return {"error": f"{step} failed"}
        if step == "stop":
            self.stopped[host], _ = self.running.pop(host)
            return {}
        version = LAST_VERSION if arguments["is_old"] else zmesh.__version__
        seeds = self.units if host in self.units else arguments["seeds"]
        meshes = {self.running[seed] for seed in seeds if self.running.get(seed, ("",))[0] == version}
        if seeds and not meshes and host not in self.units:
            return {"error": "no seed has accepted it"}
        (self.running[host],) = meshes or {(version, f"mesh of {host}")}
        del self.stopped[host]
        return {"address": host}

    def meshes(self):
        return sorted(set(self.running.values()))


FAULTS = [*itertools.product(("stop", "start", "start old"), "abc")]


def test_any_faults_leave_one_mesh_of_each_version_and_a_repeated_command_completes_the_change():
    for fails in itertools.chain.from_iterable(itertools.combinations(FAULTS, count) for count in range(10)):
        hosts = Hosts(fails)
        errors = hosts.restart()
        upgraded = {host for host, (version, _) in hosts.running.items() if version == zmesh.__version__}
        assert set(errors) == set("abc") - upgraded == {host for step, host in fails if step != "start old"}
        assert len(hosts.meshes()) == len({version for version, _ in hosts.meshes()})
        assert upgraded or all(("start old", host) in fails for host in hosts.stopped)
        hosts.fails = set()
        assert hosts.restart() == {}
        ((version, _),) = hosts.meshes()
        assert (version, hosts.stopped) == (zmesh.__version__, {})


@pytest.mark.parametrize("units", ["a", "c", "bc", "abc"])
def test_units_and_other_nodes_form_one_mesh(units):
    hosts = Hosts(units=units)
    assert (hosts.restart(), len(hosts.meshes())) == ({}, 1)


def test_the_nodes_join_a_mesh_that_has_been_upgraded_before():
    hosts = Hosts()
    hosts.running["d"] = zmesh.__version__, "upgraded"
    assert (hosts.restart(["d"]), hosts.meshes()) == ({}, [hosts.running["d"]])


def test_a_node_that_others_cannot_reach_is_refused_before_any_stops():
    nodes = Hosts().nodes() | {"d": together.Node(zmesh.__version__, "127.0.0.1:27700", "d")}
    with pytest.raises(MeshError, match="the nodes of d have a loopback address"):
        together.check(nodes, [])
