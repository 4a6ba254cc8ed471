"""_install/rollout.py and together.py: what happens to the other hosts after a failure on one."""

import itertools
from unittest import mock

import pytest

import zmesh
from zmesh._install import rollout, together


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
    errors = rollout.install(list("abc"), "default", {}, *[mock.Mock()] * 4)
    assert ("".join(calls), "".join(errors)) == (switched, failed)
    assert ("because the node of b did not start again" in errors.get("c", "")) == is_down


class Hosts:
    """A model of three hosts. `fails` has the (step, host) that fail, where "start old" is a step of its own."""

    def __init__(self, fails=()):
        self.fails, self.stopped = set(fails), {}
        self.running = dict.fromkeys("abc", ("0.5.0", "old mesh"))

    def nodes(self):
        running = {host: together.Node(version, host, host) for host, (version, _) in self.running.items()}
        return {host: running.get(host) or together.Node(self.stopped[host]) for host in "abc"}

    def step(self, step, hosts, arguments):
        return {host: self.take("start old" if arguments.get("is_old") else step, host, arguments) for host in hosts}

    def take(self, step, host, arguments):
        if (step, host) in self.fails:
            return {"error": f"{step} failed"}
        if step == "stop":
            self.stopped[host], _ = self.running.pop(host)
            return {}
        version = "0.5.0" if arguments["is_old"] else zmesh.__version__
        seeds = {self.running[seed] for seed in arguments["seeds"]} or {(version, f"mesh of {host}")}
        ((its_version, _),) = seeds
        assert its_version == version
        (self.running[host],) = seeds
        del self.stopped[host]
        return {"address": host}


FAULTS = [*itertools.product(("stop", "start", "start old"), "abc")]


def test_any_faults_leave_one_mesh_of_each_version_and_a_repeated_command_completes_the_change():
    for fails in itertools.chain.from_iterable(itertools.combinations(FAULTS, count) for count in range(10)):
        hosts = Hosts(fails)
        errors = together.restart(hosts.nodes(), hosts.step, mock.Mock())
        upgraded = {host for host, (version, _) in hosts.running.items() if version == zmesh.__version__}
        assert set(errors) == set("abc") - upgraded == {host for step, host in fails if step != "start old"}
        assert len(set(hosts.running.values())) == len({version for version, _ in hosts.running.values()})
        assert upgraded or all(("start old", host) in fails for host in hosts.stopped)
        hosts.fails = set()
        assert together.restart(hosts.nodes(), hosts.step, mock.Mock()) == {}
        ((version, _),) = set(hosts.running.values())
        assert (version, hosts.stopped) == (zmesh.__version__, {})
