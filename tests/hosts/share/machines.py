"""A laptop and hosts that share no file, where nodes and programs run under an ordinary account.

Each machine has its own /home, /mnt and /dev/fuse, in its own mount namespace.
"""

import itertools
import os
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

from tests.hosts.namespaces import Hosts
from tests.until import HANGS_S
from zmesh import _system

ROOT = Path(__file__).resolve().parents[3]
UID, HOME = 54321, "/home/me"
FULL, NO_NAMESPACES, NO_FUSE = "full", "no namespaces", "no FUSE"
# Every program begins with this. `on(1, f, x)` calls f(x) on host 1, and `on(0, f, x)` in the program.
PRELUDE = """
import errno, fcntl, glob, os, shutil, socket, sqlite3, subprocess, sys, time, traceback
from pathlib import Path
import zmesh

@zmesh.remote(num_cpus=0, max_retries=0)
def call(function, *args):
    return function(*args)

def begin(host, function, *args):
    return call.options(resources={f"h{host}": 1}).remote(function, *args)

def on(host, function, *args):
    return zmesh.get(begin(host, function, *args)) if host else function(*args)

def everywhere(function):
    others = [begin(host, function, host) for host in (1, 2)]
    return [function(0), *zmesh.get(others)]

def error_on(host, function, *args):
    try:
        value = on(host, function, *args)
    except Exception as error:
        print(text := "".join(traceback.format_exception(error)))
        return text
    raise AssertionError(f"no error, but {value!r}")

def read(path):
    return Path(path).read_text()

def write(path, text):
    Path(path).write_text(text)

def wait_for(path):
    while not os.path.exists(path):
        time.sleep(0.02)
"""


class Machines(Hosts):
    """Machine 0 is the laptop. Each other machine N has a node with the resource hN."""

    def __init__(self, *abilities, rate=None, start=True):
        super().__init__(len(abilities) + 1, rate)
        self._abilities, self._numbers = (NO_FUSE, *abilities), itertools.count()
        try:
            for machine in range(self.count):
                self._set_up(machine)
            self.check(0, "zmesh key create")
            for host in range(1, self.count):
                subprocess.run(["cp", "-a", self.path(0, f"{HOME}/.config"), self.path(host, HOME)], check=True)
                if start:
                    self.up(host)
        except BaseException:
            self.close()
            raise

    def _set_up(self, machine):
        own = self.directory_of(machine)
        self.path(machine, "/passwd").write_text(
            Path("/etc/passwd").read_text() + f"me:*:{UID}:{UID}::{HOME}:/bin/sh\n"
        )
        tops = ("/home", "/mnt", "/root")
        steps = [f"cd {own}; mkdir -p .{HOME} mnt root dev; chmod 755 home; chown {UID}:{UID} .{HOME}"]
        covered = sorted(path for path in (sys.prefix, sys.base_prefix, str(ROOT)) if path.startswith(tops))
        steps += [f"mkdir -p .{path}; mount --bind {path} .{path}" for path in covered]
        mode = 600 if self._abilities[machine] == NO_FUSE else 666
        steps += [f"mount -t tmpfs none dev; mknod -m {mode} dev/fuse c 10 229; mount --bind dev/fuse /dev/fuse"]
        steps += ["cat /proc/sys/kernel/random/uuid >boot; mount --bind boot /proc/sys/kernel/random/boot_id"]
        steps += ["mount --bind passwd /etc/passwd", *(f"mount --rbind .{top} {top}" for top in tops)]
        if self._abilities[machine] == NO_NAMESPACES:  # the kernel denies user namespaces in a chroot
            steps.append("mkdir /tmp/jail; mount --rbind / /tmp/jail")
        self.as_root(machine, "umask 022\n" + "\n".join(steps))

    def as_root(self, machine, script):
        done = self.run(machine, ["sh", "-ec", script], cwd="/")
        assert done.returncode == 0, done.stderr
        return done.stdout

    def path(self, machine, path):
        """Return where the test finds a file in /home, /mnt or /tmp of a machine."""
        return Path(self.directory_of(machine) + path)

    def up(self, host, cpus=2, prefix="", **variables):
        join = f"--join {self.address(1)}" * (host > 1)
        options = f"""--host {self.address(host)} --num-cpus {cpus} --resources '{{"h{host}": 100}}' {join}"""
        self.check(host, f"{prefix} zmesh up {options}", **variables)

    def start(self, machine, script, cwd=HOME, user=UID, **variables):
        """Start a shell script under the account."""
        variables = {"HOME": HOME, "PATH": f"{sys.prefix}/bin:/usr/bin:/bin", "LANG": "C.UTF-8"} | variables
        if machine == 0:
            variables.setdefault("ZMESH_NODE", f"{self.address(1)}:27700")
        command = [shutil.which("chroot", path="/usr/sbin:/usr/bin"), "/tmp/jail"] * (
            self._abilities[machine] == NO_NAMESPACES
        )
        command += ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", "env", "-i", "-C", cwd]
        command += [*(f"{name}={value}" for name, value in variables.items()), "bash", "-ec", script]
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return self.popen(machine, command, cwd="/", text=True, errors="replace", **pipes)

    def check(self, machine, script, cwd=HOME, **variables):
        """Run a script that must succeed silently, and return its output."""
        return finish(self.start(machine, script, cwd, **variables))

    def project(self, program=""):
        """Return a new directory on the laptop, with this main.py."""
        directory = f"{HOME}/work/p{next(self._numbers)}"
        self.check(0, f"mkdir -p {directory}; touch {directory}/main.py")
        self.path(0, f"{directory}/main.py").write_text(PRELUDE + textwrap.dedent(program))
        return directory

    def program(self, text, *, before=":", share=".", **variables):
        """Start a program in a new project, after a shell script there."""
        directory = self.project(text)
        process = self.start(0, f"{before}\nexec python main.py", directory, ZMESH_SHARE=share, **variables)
        process.directory = self.path(0, directory)
        return process

    def processes(self, machine, word):
        """Return the IDs of a machine's processes whose command lines contain a word, oldest first."""
        found = []
        for pid in self.pids():
            try:
                is_there = os.path.samestat(os.stat(f"/proc/{pid}/ns/net"), os.fstat(self._nets[machine]))
                found += [pid] * (is_there and word.encode() in Path(f"/proc/{pid}/cmdline").read_bytes())
            except OSError:
                continue
        return sorted(found, key=_system.start_ticks)

    def agents(self, machine):
        """Return the agents, and their helpers. A spare agent, which has no job yet, is in another directory."""
        return [pid for pid in self.processes(machine, "share.agent") if _is_at_root(pid)]


def _is_at_root(pid):
    try:
        return os.readlink(f"/proc/{pid}/cwd") == os.readlink(f"/proc/{pid}/root")
    except OSError:
        return False


def failure(process):
    """Return the error output of a program that must run to its end, and exit with status 1."""
    errors = process.communicate(timeout=HANGS_S)[1]
    assert process.returncode == 1, errors
    assert "Traceback" not in errors.rpartition("zmesh: ")[2], errors
    assert "AssertionError" not in errors, errors
    return errors


def finish(process, timeout=2 * HANGS_S):
    """Wait for a process that must succeed without a word on stderr, and return its output."""
    try:
        output, errors = process.communicate(timeout=timeout)
    except subprocess.TimeoutExpired:
        process.kill()
        raise
    assert (process.returncode, errors) == (0, ""), f"{output[-3000:]}\n{errors[-5000:]}"
    return output
