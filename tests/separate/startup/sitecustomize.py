"""Spreads a program's node over separate hosts. plugin.py puts this directory on PYTHONPATH, so every Python loads it.

Wherever a private node, or the node of a plain `zmesh up`, would start, each worker host starts a node with a share of
its CPUs. The program gets a node without CPUs, or a remote client's. The workers' nodes stop when that one has exited.
"""

import atexit
import contextlib
import importlib.machinery
import os
import sys

LAYOUT = "TEST_SEPARATE_HOSTS"  # JSON, written by plugin.py. Without it, nodes start as usual.
GENERATORS = "TEST_GENERATORS_FILE"  # where a program writes the final state of its seeded global generators

# Runs on a worker host. It prints its node's address, and reads the pids of the program's node and, if that stands for
# a private one, of the program. When either has exited, it stops both nodes.
WORKER = """
import contextlib, json, os, select, signal, sys
from zmesh import _system, lifecycle
node = lifecycle.start(os.urandom(4).hex(), json.loads(sys.argv[1]))
with contextlib.suppress(OSError):
    print(node.address, flush=True)
    if pidfds := [_system.watch_process(int(pid)) for pid in sys.stdin.read().split()]:
        select.select(pidfds, [], [])
        _system.signal_process(pidfds[0], signal.SIGTERM)
lifecycle.stop(node.name, now=True)
"""
NOTHING = {"num_cpus": 0, "num_gpus": 0, "resources": {}, "labels": {}}


@contextlib.contextmanager
def worker_nodes(settings):
    """Start the workers' nodes. Yield the settings of a member that joins them, and a list for the pids to watch."""
    import json
    import subprocess

    from zmesh import lifecycle
    from zmesh._runtime.host import capacity
    from zmesh._system import cgroups

    layout = json.loads(os.environ[LAYOUT])
    settings = settings | {"trusted_network": True}
    capacity.total_resources(settings)  # invalid settings raise the usual errors
    capacity.store_bytes(settings)
    capacity.spill_settings(settings)
    cpus = cgroups.usable_cpus() if settings.get("num_cpus") is None else settings["num_cpus"]
    first = {key: settings.get(key) for key in (*NOTHING, "memory", "store_bytes")} | {"num_cpus": cpus - cpus // 2}
    shares = [first, first | NOTHING | {"num_cpus": cpus // 2}]
    with contextlib.ExitStack() as started:
        workers, join, pids = [], [], []
        for host, share in zip(layout["workers"], shares, strict=True):
            argument = json.dumps(share | {"host": host["address"], "join": join, "trusted_network": True})
            command = ["setsid", "--fork", *host["python"], "-c", WORKER, argument]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            workers.append(started.enter_context(subprocess.Popen(command, text=True, **pipes)))
            line = workers[-1].stdout.readline()
            assert line.startswith(host["address"]), line + workers[-1].communicate()[0]
            join.append(lifecycle.parse_address(line.strip()))
        key_file = f"{layout['config_home']}/zmesh/default/keyring.json"
        yield settings | NOTHING | {"host": layout["address"], "join": join, "key_file": key_file}, pids
        for worker in workers:
            worker.stdin.write(" ".join(map(str, pids)))


def start_node(original, settings, *, private, name="default", **options):
    """Replace `processes.start_node`, for a plain `zmesh up`."""
    if LAYOUT not in os.environ or private or name != "default" or settings.get("join") or settings.get("host"):
        return original(settings, private=private, name=name, **options)
    with worker_nodes(settings) as (member, pids):
        node = original(member, private=False, **options)
        pids.append(node.pid)
    return node


def connect(original, name, settings, **options):
    """Replace `connect.connect`, for a program that would start a private node."""
    from zmesh import lifecycle
    from zmesh._runtime.host import rundir
    from zmesh.exceptions import NotRunningError

    is_command = os.path.basename(sys.argv[0]) == "zmesh"  # it asks for "local" only if the other hosts are of no use
    is_private = (name == "local" and not is_command) or (name is None and rundir.find("default") is None)
    if LAYOUT not in os.environ or not is_private or options.get("parent_node"):
        return original(name, settings, **options)
    import json

    with worker_nodes(settings) as (member, pids):
        if json.loads(os.environ[LAYOUT])["role"] == "client":
            session = original(
                "{}:{}".format(*member["join"][0]), settings, **options | {"key_file": member["key_file"]}
            )
        else:
            name = lifecycle.start(os.urandom(4).hex(), member | {"preload": ()}).name
            session = original(name, settings, **options)
            disconnect = session.shutdown

            def shutdown():
                disconnect()
                with contextlib.suppress(NotRunningError):
                    lifecycle.stop(name, now=True)

            session.shutdown = shutdown
        pids += session.information["pid"], os.getpid()
    return session


def is_alone(original):
    """Replace `safety.is_alone`, so that pools use the other hosts."""
    return LAYOUT not in os.environ and original()


REPLACEMENTS = {
    "zmesh._runtime.host.processes": start_node,
    "zmesh._runtime.connect.connect": connect,
    "zmesh._parallel.forked.safety": is_alone,
}


def patch(module):
    replacement = REPLACEMENTS[module.__name__]
    original = getattr(module, replacement.__name__)
    setattr(module, replacement.__name__, lambda *arguments, **options: replacement(original, *arguments, **options))


class PatchOnImport:
    """An import hook, so that programs import zmesh no earlier than they otherwise would."""

    def find_spec(self, name, path, target=None):
        if name not in REPLACEMENTS:
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module
        spec.loader.exec_module = lambda module: (execute(module), patch(module))
        return spec


def record_generators(path):
    """Seed the global generators, and write their next numbers to a file at exit."""
    import random

    import numpy

    def write(pid):
        if pid == os.getpid():
            with open(path, "w") as file:
                file.write(f"random: {random.random()}, numpy: {numpy.random.random()}")

    random.seed(0)
    numpy.random.seed(0)
    atexit.register(write, os.getpid())


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, PatchOnImport())
    if GENERATORS in os.environ:
        record_generators(os.environ.pop(GENERATORS))
