"""A laptop and empty hosts, each with its own disk, a real sshd and an ordinary account, and a private package index.

The account exists only in the hosts' mount namespaces. They have a bare Python, and reach no other index.
"""

import base64
import contextlib
import functools
import http.server
import os
import shutil
import subprocess
import sys
import threading
from pathlib import Path

from tests.environments import ROOT, distributions, requirements_of
from tests.hosts.namespaces import Hosts
from tests.hosts.sshd import SSHD
from tests.until import until
from tests.warning_check import PTH_LINE
from tests.warning_recorder import recorder_variables
from zmesh._install import wheels

PYTHON = os.path.realpath(sys.executable)  # all accounts must be able to run it
PASSWORD = "index-secret"
HOME = "/tmp/home"  # on every machine; each has its own /tmp
UID = 54321
_SERVER = """
HostKey /tmp/setup/host_key
AuthorizedKeysFile /tmp/setup/key.pub
PidFile /tmp/setup/pid
StrictModes no
UsePAM no
SetEnv PATH=/tmp/bin:/usr/bin:/bin UV_PYTHON_INSTALL_MIRROR=file:///nowhere
"""
_CLIENT = """
User lab
IdentityFile /tmp/setup/key
UserKnownHostsFile /tmp/setup/known
StrictHostKeyChecking accept-new
LogLevel ERROR
"""


class _Index(http.server.SimpleHTTPRequestHandler):
    def do_GET(self):
        if self.server.is_broken:
            self.send_error(500)
        elif self.path.startswith("/conda/"):
            super().do_GET()
        elif self.headers["Authorization"] != "Basic " + base64.b64encode(f"me:{PASSWORD}".encode()).decode():
            self.send_error(401)
        else:
            self.server.paths.append(self.path)
            super().do_GET()

    def log_message(self, *arguments):
        pass


class Lab:
    """Machine 0 is the laptop. The others are called a, b, c and so on."""

    def __init__(self, stack: contextlib.ExitStack, count: int, extras: str = "lab"):
        self.hosts = stack.enter_context(Hosts(count + 1))
        self.names = list("abcdefgh"[:count])
        self.packages = Path(self.hosts.directory, "index")
        required = [name for extra in ("", *extras.split(",")) for name in requirements_of(extra)]
        for package in distributions([*required, "setuptools", "tqdm"]):
            archive = wheels.of_installed(package, is_local=False)
            archive.write(self.published(package.name) / os.path.basename(archive.key))
        with self.hosts.inside(0):
            handler = functools.partial(_Index, directory=str(self.packages))
            self.index = stack.enter_context(http.server.ThreadingHTTPServer((self.hosts.address(0), 8000), handler))
        self.index.is_broken, self.index.paths = False, []
        threading.Thread(target=self.index.serve_forever, daemon=True).start()
        stack.callback(self.index.shutdown)
        self._set_up_ssh()
        clone = self.path("laptop", f"{HOME}/zmesh")
        for name in ("zmesh", "cli"):
            shutil.copytree(ROOT / name, clone / name, ignore=shutil.ignore_patterns("__pycache__"))
        # Scripts create the laptop's environments, so the package itself has to load the recorder of warnings.
        with (clone / "zmesh/_base/__init__.py").open("a") as file:
            file.write(f"exec({PTH_LINE!r}, {{}})\n")
        (clone / "docs").mkdir()
        for name in ("setup.cfg", "pyproject.toml", "README.md", "LICENSE", "docs/zmesh.1"):
            shutil.copy(ROOT / name, clone / name)

    def check_out(self, commit):
        """Replace the laptop's clone by a release. `git_pull` brings the clone of this checkout back."""
        clone = self.path("laptop", f"{HOME}/zmesh")
        save = "tar -cf ../clone.tar zmesh cli setup.cfg pyproject.toml; rm -r zmesh cli"
        unpack = 'git -C "$1" archive "$2" zmesh cli setup.cfg pyproject.toml | tar -x'
        subprocess.run(["sh", "-ec", f"{save}; {unpack}", "sh", ROOT, commit], cwd=clone, check=True)

    def git_pull(self):
        self.run("rm -rf zmesh cli; tar -xf ../clone.tar")

    def published(self, name):
        """Return the directory of the index for a package's wheels."""
        directory = self.packages / name.lower().replace("_", "-")
        directory.mkdir(parents=True, exist_ok=True)
        return directory

    def path(self, machine, path):
        """Return where the test finds a file below /tmp of a machine."""
        return Path(self.hosts.directory_of(["laptop", *self.names].index(machine)) + path)

    def command(self, machine, name, text):
        """Put a script on a machine's PATH."""
        self.path(machine, f"/tmp/bin/{name}").write_text(text)
        self.path(machine, f"/tmp/bin/{name}").chmod(0o755)

    def popen(self, script, **options):
        """Start a script on the laptop, in the clone."""
        variables = {
            "HOME": HOME,
            "PATH": "/tmp/bin:/usr/bin:/bin",
            "PIP_CONFIG_FILE": os.devnull,
            "PIP_INDEX_URL": f"http://me:{PASSWORD}@{self.hosts.address(0)}:8000",
            "PIP_TRUSTED_HOST": self.hosts.address(0),
            "PIP_DISABLE_PIP_VERSION_CHECK": "1",
            "PIP_COMPILE": "0",
            "UV_HTTP_RETRIES": "0",
            **recorder_variables(),
        }
        command = ["env", "-i", *(f"{name}={value}" for name, value in variables.items()), "bash", "-ec"]
        script = f"cd ~/zmesh; [ ! -d .venv ] || . .venv/bin/activate\n{script}"
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return self.hosts.popen(0, [*command, script], text=True, **pipes | options)

    def run(self, script, status=0):
        """Run a script on the laptop, and return all that it prints."""
        process = self.popen(script)
        output = process.communicate(timeout=280)[0]
        assert process.returncode == status, output
        return output

    def _set_up_ssh(self):
        setup = Path(self.hosts.directory, "setup")
        setup.mkdir()
        for key in ("host_key", "key"):
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", setup / key], check=True, timeout=60)
        addresses = [f"{self.hosts.address(i + 1)} {name}\n" for i, name in enumerate(self.names)]
        (setup / "hosts").write_text("127.0.0.1 localhost\n" + "".join(addresses))
        (setup / "passwd").write_text(Path("/etc/passwd").read_text() + f"lab:*:{UID}:{UID}::{HOME}:/bin/sh\n")
        (setup / "sshd_config").write_text(_SERVER)
        (setup / "ssh_config").write_text(_CLIENT)
        Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)  # Debian's build requires it
        for i, name in enumerate(["laptop", *self.names]):
            shutil.copytree(setup, self.path(name, "/tmp/setup"))
            self.path(name, "/tmp/bin").mkdir()
            self.path(name, "/tmp/bin/python3").symlink_to(PYTHON)
            self.path(name, HOME).mkdir()
            mounts = "mount --bind /tmp/setup/hosts /etc/hosts; mount --bind /tmp/setup/passwd /etc/passwd"
            mounts += "; mknod -m 666 /dev/shm/fuse c 10 229; mount --bind /dev/shm/fuse /dev/fuse"
            assert self.hosts.run(i, ["sh", "-ec", f"{mounts}; hostname {name}"]).returncode == 0
            if i:
                os.chown(self.path(name, HOME), UID, UID)
                self.hosts.popen(i, [SSHD, "-D", "-f", "/tmp/setup/sshd_config"], stdin=subprocess.DEVNULL)
                until(self.path(name, "/tmp/setup/pid").exists)
        self.command(
            "laptop", "ssh", '#!/bin/sh\necho "$@" >>/tmp/ssh.log\nexec /usr/bin/ssh -F /tmp/setup/ssh_config "$@"\n'
        )
