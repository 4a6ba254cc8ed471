"""Runs a shell script on other hosts in parallel, with the user's own `ssh` configuration, agent and jump hosts.

It never prompts for a password, because the prompts of several hosts would be interleaved.
"""

import contextlib
import io
import os
import shlex
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

from zmesh._base.dataclass import dataclass

PARALLEL_HOSTS_MAX = 64
_OPTIONS = ("-o", "BatchMode=yes", "-o", "ConnectTimeout=15", "-o", "ServerAliveInterval=20")
# Markers around the script's output separate it from anything that the shell's startup files print.
_MARK = "--zmesh-script--"
_BEGIN = f"printf %s {_MARK}; printf %s {_MARK} >&2; trap 'printf %s {_MARK}; printf %s {_MARK} >&2' EXIT\n"
# Puts the commands of the environment that `zmesh up --install` has made first on PATH. ssh's own PATH is minimal.
USE_INSTALLED = 'export PATH="$installed/current/bin:$PATH:$HOME/.local/bin"\n'
# Sets `$zmesh` to the zmesh command on the remote host. Without an environment that was installed for the node, it
# first tries the path that the command has on this host, because hosts with a shared home directory have the same one.
_FIND = """zmesh=$installed/current/bin/zmesh
if [ -x "$zmesh" ]; then {use_installed}else
export PATH="$PATH:$HOME/.local/bin"
for zmesh in {here} "$(command -v zmesh)" "${{installed%/*}}"/*/current/bin/zmesh; do [ -x "$zmesh" ] && break; done
[ -x "$zmesh" ] ||
{{ echo 'zmesh was not found: install it with `zmesh up --hosts HOST --install`' >&2; exit 127; }}
if [ -f "${{zmesh%/bin/*}}/pyvenv.cfg" ]; then export VIRTUAL_ENV="${{zmesh%/bin/*}}" PATH="${{zmesh%/*}}:$PATH"
else PATH=$PATH:${{zmesh%/*}}; fi
fi
"""


@dataclass(slots=True, frozen=True)
class ScriptResult:
    """The result of the script on one host. `error` is "" on success, and otherwise the last line of stderr."""

    host: str
    output: str
    error: str


def locate(name: str) -> str:
    """Return a line of shell that sets `$installed` to the directory of the environments of a node."""
    return f'installed="$HOME/.local/share/zmesh/$(uname -n)"/{shlex.quote(name)}\n'


def run_on_all(hosts: list[str], script: str, stdin: str, timeout_s: float, name: str) -> Iterator[ScriptResult]:
    """Run a script on each host, and yield the results as they arrive.

    In the script, `$zmesh` is the path of the zmesh command for the node `name` on the remote host.
    """
    here = shlex.quote(os.path.join(os.path.dirname(sys.executable), "zmesh"))
    script = locate(name) + _FIND.format(here=here, use_installed=USE_INSTALLED) + script
    with ThreadPoolExecutor(min(PARALLEL_HOSTS_MAX, max(1, len(hosts)))) as pool:
        for future in as_completed([pool.submit(run, host, script, [stdin.encode()], timeout_s) for host in hosts]):
            yield future.result()


def run(host: str, script: str, stdin: Sequence[bytes | Path], timeout_s: float) -> ScriptResult:
    """Run a script on one host.

    Args:
        host: an alias from the ssh configuration, USER@HOST, or ssh://USER@HOST:PORT.
        script: a POSIX shell script.
        stdin: the parts of the script's standard input, which other users cannot see.
        timeout_s: when it expires, ssh is killed, but remote processes may keep running.
    """
    # Run the script with `sh`, because the user's login shell may not be a POSIX shell.
    command = ["ssh", *_OPTIONS, "--", host, f"sh -c {shlex.quote(_BEGIN + script)}"]
    read_end, write_end = os.pipe()
    threading.Thread(target=_feed, args=(write_end, stdin), name="zmesh-ssh-input", daemon=True).start()
    try:
        process = subprocess.run(
            command, stdin=read_end, capture_output=True, text=True, errors="replace", timeout=timeout_s, check=False
        )
    except subprocess.TimeoutExpired:
        return ScriptResult(host, "", f"no response within {timeout_s:g} s")
    except FileNotFoundError:
        return ScriptResult(host, "", "`ssh` was not found on this machine: install OpenSSH")
    finally:
        os.close(read_end)
    return _result(host, process)


def _feed(descriptor: int, parts: Sequence[bytes | Path]) -> None:
    with contextlib.suppress(BrokenPipeError), open(descriptor, "wb") as pipe:
        for part in parts:
            with io.BytesIO(part) if isinstance(part, bytes) else open(part, "rb") as file:
                shutil.copyfileobj(file, pipe)


def _result(host: str, process: "subprocess.CompletedProcess[str]") -> ScriptResult:
    output, errors = process.stdout.split(_MARK), process.stderr.split(_MARK)
    has_ended = len(output) > 2
    if has_ended and not process.returncode:
        return ScriptResult(host, output[1], "")
    # If the closing marker is missing, the script did not finish, and the error came from ssh itself.
    stderr = errors[1] if len(errors) > 2 else errors[-1]
    lines = [line.strip() for line in stderr.splitlines() if line.strip()]
    if process.returncode:
        return ScriptResult(host, output[1] if has_ended else "", (lines or [f"exit code {process.returncode}"])[-1])
    return ScriptResult(host, "", "its shell did not run the command: check its startup files, such as ~/.bashrc")
