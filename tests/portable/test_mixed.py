"""A Linux node and a portable one form a mesh on loopback, and a portable program can be its guest."""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.portable import emulation
from tests.ports import free_ports
from tests.until import HANGS_S

PROGRAM = """
import sys, numpy as np, zmesh
from zmesh import _system

def double(array):
    from zmesh import _system
    array *= 2
    return _system.IS_LINUX, array

zmesh.init(sys.argv[1])
ref = zmesh.put(np.ones(1_000_000))
calls = [zmesh.remote(resources={side: 1})(double).remote(ref) for side in ("linux", "posix", "posix")]
print(_system.IS_LINUX, *((is_linux, int(array.sum())) for is_linux, array in zmesh.get(calls, timeout=60)))
"""


def run(folder, program, *words):
    result = subprocess.run([folder / program, *words], capture_output=True, text=True, timeout=2 * HANGS_S)
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.fixture(scope="module")
def sides():
    """Yield {side: its directory of programs}."""
    with tempfile.TemporaryDirectory(prefix="ze-") as folder:
        yield {"linux": Path(sys.executable).parent, "posix": emulation.create(Path(folder))}


@pytest.fixture(scope="module")
def address(sides):
    """Yield the address of the Linux node."""
    ports = {side: free_ports() for side in sides}
    address, started = f"127.0.0.1:{ports['linux']}", []
    try:
        for side, folder in sides.items():
            options = ["--name", side, "--host", "127.0.0.1", "--port", str(ports[side]), "--num-cpus", "1"]
            options += ["--resources", json.dumps({side: 1}), *(["--join", address] if started else [])]
            run(folder, "zmesh", "up", *options)
            started.append(side)
        yield address
    finally:
        for side in reversed(started):
            run(sides[side], "zmesh", "down", "--node", side, "--now")


def test_the_emulation_hides_linux_from_zmesh(sides):
    script = """
import ctypes, os, select
from zmesh import _system
from zmesh._system import cgroups
print(_system.IS_LINUX, hasattr(os, "pipe2"), hasattr(select, "epoll"), repr(cgroups._read("/proc/self", "status")))
print(ctypes.CDLL("libc.so.6").memfd_create(b"", 0))
"""
    assert run(sides["posix"], "python", "-c", script).split() == ["False", "False", "False", "''", "-1"]


@pytest.mark.parametrize(("side", "node"), [("linux", "linux"), ("posix", "posix"), ("posix", None)])
def test_tasks_and_arrays_cross_between_linux_and_posix_nodes(sides, address, side, node):
    expected = f"{side == 'linux'} (True, 2000000) (False, 2000000) (False, 2000000)\n"
    assert run(sides[side], "python", "-c", PROGRAM, node or address) == expected
