"""Runs a shell script on other hosts in parallel, with the user's own `ssh` configuration, agent and jump hosts.

It never prompts for a password, because the prompts of several hosts would be interleaved.
"""

import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed

from zmesh._base.dataclass import dataclass

PARALLEL_HOSTS_MAX = 64
_OPTIONS = ("-o", "BatchMode=yes", "-o", "ConnectTimeout=15")
# Markers around the script's output separate it from anything that the shell's startup files print.
_MARK = "--zmesh-script--"
_BEGIN = f"printf %s {_MARK}; printf %s {_MARK} >&2; trap 'printf %s {_MARK}; printf %s {_MARK} >&2' EXIT\n"
# A shell snippet that sets `$zmesh` to the zmesh command on the remote host. It first tries the path that the command
# has on this host, because hosts with a shared home directory have the same Python environment.
_FIND = """zmesh={here}; [ -x "$zmesh" ] || zmesh=$(command -v zmesh) || {{
echo 'zmesh was not found: install it there, so that `ssh HOST zmesh` finds it' >&2; exit 127; }}
"""


@dataclass(slots=True, frozen=True)
class ScriptResult:
    """The result of the script on one host. `error` is "" on success, and otherwise the last line of stderr."""

    host: str
    output: str
    error: str


def run_on_all(hosts: list[str], script: str, stdin: str, timeout_s: float) -> Iterator[ScriptResult]:
    """Run a script on each host, and yield the results as they arrive.

    Args:
        hosts: ssh destinations, each an alias from the ssh configuration, USER@HOST, or ssh://USER@HOST:PORT.
        script: a POSIX shell script, in which `$zmesh` is the path of the zmesh command on the remote host.
        stdin: the script's standard input, which other users cannot see.
        timeout_s: the timeout per host. When it expires, ssh is killed, but remote processes may keep running.
    """
    here = shlex.quote(os.path.join(os.path.dirname(sys.executable), "zmesh"))
    # Run the script with `sh`, because the user's login shell may not be a POSIX shell.
    command = f"sh -c {shlex.quote(_BEGIN + _FIND.format(here=here) + script)}"

    def run(host: str) -> ScriptResult:
        try:
            process = subprocess.run(
                ["ssh", *_OPTIONS, "--", host, command],
                input=stdin,
                capture_output=True,
                text=True,
                errors="replace",
                timeout=timeout_s,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return ScriptResult(host, "", f"no response within {timeout_s:g} s")
        except FileNotFoundError:
            return ScriptResult(host, "", "`ssh` was not found on this machine: install OpenSSH")
        return _result(host, process)

    with ThreadPoolExecutor(min(PARALLEL_HOSTS_MAX, max(1, len(hosts)))) as pool:
        for future in as_completed([pool.submit(run, host) for host in hosts]):
            yield future.result()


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
