"""A full or read-only run directory: start-up reports it, and a running node survives failed log writes."""

import pathlib
import subprocess
import sys

import pytest

from tests.mesh.nodes import ZMESH

pytestmark = pytest.mark.slow
UNSHARE = ["unshare", "--user", "--map-root-user", "--mount", "--net", "sh", "-c"]
SCRIPT = """
set -e
ip link set lo up
mount -t tmpfs -o size=200k,mode=700 none "$XDG_RUNTIME_DIR"
fill() { dd if=/dev/zero of="$XDG_RUNTIME_DIR/fill" bs=1k 2>/dev/null || true; }
fill
"$ZMESH" up 2>&1 || echo "exit code $?"
rm "$XDG_RUNTIME_DIR/fill"
"$ZMESH" up
fill
"$PYTHON" -c "$SPOIL"
"$PYTHON" -c "import zmesh; zmesh.init('default'); print('it answers', zmesh.get(zmesh.remote(abs).remote(-7)))"
"$ZMESH" down
"""
# A malformed frame makes the node write to its log and disconnect the sender.
SPOIL = """
import time, zmesh
zmesh.init("default")
from zmesh._api.connection import _session as session
with session.reactor.lock:
    session.reactor.sockets.send(session.core.node, b"\\xc1")
try:
    while True:
        zmesh.get(zmesh.remote(abs).remote(-1), timeout=60)
except zmesh.exceptions.NodeDiedError as error:
    print(error)
"""


READ_ONLY = """
ip link set lo up
mount -t tmpfs -o ro,mode=700 none "$XDG_RUNTIME_DIR"
for command in up status down stack; do "$ZMESH" $command 2>&1; echo "exit code $?"; done
"$PYTHON" -c "$PROGRAM"
mount -o remount,rw "$XDG_RUNTIME_DIR"
mkdir -m 700 "$XDG_RUNTIME_DIR/zmesh"
mount -o remount,ro "$XDG_RUNTIME_DIR"
"$PYTHON" -c "$PROGRAM"
"""
PROGRAM = "import zmesh; print('it computes', zmesh.get(zmesh.remote(abs).remote(-7)))"
needs_mounts = pytest.mark.skipif(
    subprocess.run([*UNSHARE, "mount -t tmpfs none /mnt"], capture_output=True).returncode != 0,
    reason="this user may not mount anything",
)


def run(script: str, tmp_path: pathlib.Path, **variables: str) -> "tuple[subprocess.CompletedProcess[str], str]":
    """Run a script in its own namespaces. Return the completed process and its runtime directory."""
    names = {"XDG_RUNTIME_DIR": "r", "XDG_CONFIG_HOME": "c", "ZMESH_CACHE_DIR": "z"}  # socket paths must be short
    paths = {name: str(tmp_path / directory) for name, directory in names.items()}
    for path in paths.values():
        pathlib.Path(path).mkdir(mode=0o700)
    environment = {"ZMESH": ZMESH[0], "PYTHON": sys.executable, "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"} | variables
    done = subprocess.run([*UNSHARE, script], env=environment | paths, capture_output=True, text=True, timeout=60)
    return done, paths["XDG_RUNTIME_DIR"]


@needs_mounts
def test_a_read_only_runtime_directory_breaks_cli_commands_but_drivers_still_run(tmp_path: pathlib.Path) -> None:
    done, path = run(READ_ONLY, tmp_path, PROGRAM=PROGRAM)
    assert done.stderr == ""
    message = f"'{path}/zmesh'. A node keeps its sockets and log in {path}: make that writable"
    assert done.stdout.count(message) == done.stdout.count("exit code 2") == 4, done.stdout
    assert done.stdout.count("it computes 7") == 2


@needs_mounts
def test_a_full_disk_fails_start_up_but_not_a_running_node(tmp_path: pathlib.Path) -> None:
    done, path = run(SCRIPT, tmp_path, SPOIL=SPOIL)
    assert "No space left on device" in done.stdout
    assert f"A node keeps its sockets and log in {path}" in done.stdout
    assert "exit code 2" in done.stdout
    assert "the node dropped this process" in done.stdout
    assert "it answers 7" in done.stdout, done.stderr
    assert done.returncode == 0, done.stderr
