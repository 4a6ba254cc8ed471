"""Hosts reached through real ssh: one server each on loopback, with separate run directories and keys."""

import contextlib
import os
import pathlib
import shutil
import subprocess
import sys
from collections.abc import Iterator

from tests.ports import free_ports
from tests.until import until

SSHD = shutil.which("sshd", path=f"{os.environ.get('PATH', '')}:/usr/sbin")
_SERVER = """
Port {port}
ListenAddress 127.0.0.1
HostKey {folder}/host_key
AuthorizedKeysFile {folder}/key.pub
PidFile {home}/pid
StrictModes no
UsePAM no
SetEnv XDG_RUNTIME_DIR={home}/run XDG_CONFIG_HOME={home}/config XDG_CACHE_HOME={home}/cache \
XDG_STATE_HOME={home}/state PATH={path}
"""
_CLIENT = """
Host {name}
    HostName 127.0.0.1
    Port {port}
"""
_ALL = """
Host *
    IdentityFile {folder}/key
    UserKnownHostsFile {folder}/known
    StrictHostKeyChecking accept-new
    LogLevel ERROR
"""


@contextlib.contextmanager
def servers(folder: pathlib.Path, names: list[str]) -> Iterator[str]:
    """Start a server for each name. Yield a directory to prepend to PATH, whose `ssh` resolves these names."""
    assert SSHD is not None
    for key in ("host_key", "key"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / key], check=True, timeout=60)
    if os.getuid() == 0:
        pathlib.Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)  # Debian's build requires it
    config, running = _ALL.format(folder=folder), []
    path = f"{os.path.dirname(ZMESH)}:{os.defpath}"
    for name in names:
        home, port = folder / name, free_ports()
        for part in ("run", "config", "cache"):
            (home / part).mkdir(mode=0o700, parents=True)
        (home / "sshd_config").write_text(_SERVER.format(port=port, folder=folder, home=home, path=path))
        with open(home / "log", "w") as log:
            running.append(subprocess.Popen([SSHD, "-D", "-e", "-f", home / "sshd_config"], stderr=log))
        config = _CLIENT.format(name=name, port=port) + config
    (folder / "ssh_config").write_text(config)
    commands = folder / "bin"
    commands.mkdir()
    (commands / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {folder}/ssh_config "$@"\n')
    (commands / "ssh").chmod(0o755)
    try:
        for name in names:
            until((folder / name / "pid").exists)
        yield str(commands)
    finally:
        for name in names:
            at = os.environ | {"XDG_RUNTIME_DIR": str(folder / name / "run")}
            subprocess.run([ZMESH, "down", "--all", "--now"], env=at, capture_output=True, timeout=60, check=False)
        for server in running:
            server.terminate()
            server.wait(60)


ZMESH = os.path.join(os.path.dirname(sys.executable), "zmesh")
