"""Runs a shell script on other hosts in parallel, with the user's own `ssh` configuration, agent and jump hosts.

It never asks for a password, as answers for several hosts at once would get mixed up.
"""

import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed

from zmesh._base.dataclass import dataclass

AT_ONCE_MAX = 64  # hosts; the others wait
_OPTIONS = ("-o", "BatchMode=yes", "-o", "ConnectTimeout=15")
# The startup files of a shell may print, so the output of the script stands between two marks.
_MARK = "--zmesh-script--"
_BEGIN = f"printf %s {_MARK}; printf %s {_MARK} >&2; trap 'printf %s {_MARK}; printf %s {_MARK} >&2' EXIT\n"
# The same environment may be there, as on a cluster with a shared home directory.
_FIND = """zmesh={here}; [ -x "$zmesh" ] || zmesh=$(command -v zmesh) || {{
echo 'zmesh was not found: install it there, so that `ssh HOST zmesh` finds it' >&2; exit 127; }}
"""


@dataclass(slots=True, frozen=True)
class ScriptResult:
    """What became of the script on one host. `why`: "" or, if it failed, the last line that it or ssh wrote."""

    host: str
    output: str
    why: str


def run_on_all(hosts: list[str], script: str, stdin: str, timeout_s: float) -> Iterator[ScriptResult]:
    """Run a script on each host, and yield the answers as they come.

    Args:
        hosts: as `ssh` takes them: a name of its configuration, USER@HOST, or ssh://USER@HOST:PORT.
        script: for the POSIX shell. `$zmesh` in it is the command of that host.
        stdin: its standard input, which other users cannot see.
        timeout_s: for each host. Then ssh is killed; what it has started may go on.
    """
    here = shlex.quote(os.path.join(os.path.dirname(sys.executable), "zmesh"))
    command = f"sh -c {shlex.quote(_BEGIN + _FIND.format(here=here) + script)}"  # the user's shell there may be any

    def run(host: str) -> ScriptResult:
        try:
            done = subprocess.run(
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
        return _result(host, done)

    with ThreadPoolExecutor(min(AT_ONCE_MAX, max(1, len(hosts)))) as pool:
        for future in as_completed([pool.submit(run, host) for host in hosts]):
            yield future.result()


def _result(host: str, done: "subprocess.CompletedProcess[str]") -> ScriptResult:
    output, errors = done.stdout.split(_MARK), done.stderr.split(_MARK)
    has_ended = len(output) > 2
    if has_ended and not done.returncode:
        return ScriptResult(host, output[1], "")
    said = errors[1] if len(errors) > 2 else errors[-1]  # without the second mark, ssh says why
    lines = [line.strip() for line in said.splitlines() if line.strip()]
    if done.returncode:
        return ScriptResult(host, output[1] if has_ended else "", (lines or [f"exit code {done.returncode}"])[-1])
    return ScriptResult(host, "", "its shell did not run the command: check its startup files, such as ~/.bashrc")
