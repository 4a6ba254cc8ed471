"""Runs a program on one host and on separate hosts, and lists the differences."""

import contextlib
import dataclasses
import difflib
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.separate.startup.sitecustomize import GENERATORS, LAYOUT

TIMEOUT_S = 280
# What varies between any two runs: IDs, ports, temporary names, times and rates.
VOLATILE = re.compile(
    r"\b[0-9a-f]{8,}\b(?<!\d{8})|\b[0-9a-f]{16,}\b|(?<=pid[= ])\d+|, (ip|host|node)=[\w.-]+|/tmp/tmp\w+"
    r"|\d{4}-\d\d-\d\d_\d\d-\d\d-\d\d"
    r"|\d[\d,.]* ?([mµun]?s|seconds|times|core-seconds)\b|\d[\d,.]*( \w+)?(/s| (a|per) second)\b"
)
IGNORED = {"__pycache__"}
WORKER_LINE = re.compile(r"\(\w+ pid=")


@dataclasses.dataclass
class Outcome:
    status: int
    stdout: str
    stderr: str
    files: dict[str, str]  # {path in the project: digest}
    generators: str


def run(command, project, *, separate):
    """Run a command in a fresh copy of a project directory, with an empty home and no running nodes."""
    top = project.with_name("run")  # the same for each run, since programs print paths
    shutil.rmtree(top, ignore_errors=True)
    directory = shutil.copytree(project, top / "project")
    (top / "home").mkdir()
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("ZMESH_", "XDG_"))}
    environment["XDG_CONFIG_HOME"] = json.loads(environment[LAYOUT])["config_home"]  # it has the key
    environment |= {"HOME": str(top / "home"), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    environment |= {"SHELL": "/bin/bash", "PYTHONHASHSEED": "0"}
    layout = json.loads(environment[LAYOUT])
    for worker in layout["workers"]:
        worker["python"].insert(-1, "PYTHONHASHSEED=0")  # an argument of `env`
    environment[LAYOUT] = json.dumps(layout)
    if command[0] == sys.executable:
        environment[GENERATORS] = str(top / "generators")
    if not separate:
        del environment[LAYOUT]
    with tempfile.TemporaryDirectory(prefix="zt-") as runtime:
        environment["XDG_RUNTIME_DIR"] = runtime
        options = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True, "timeout": TIMEOUT_S}
        done = subprocess.run(command, cwd=directory, env=environment, check=False, **options)
    paths = [path for path in directory.rglob("*") if path.is_file() and IGNORED.isdisjoint(path.parts)]
    files = {str(path.relative_to(directory)): hashlib.sha256(path.read_bytes()).hexdigest() for path in paths}
    generators = ""
    with contextlib.suppress(FileNotFoundError):
        generators = (top / "generators").read_text()
    return Outcome(done.returncode, done.stdout, done.stderr, files, generators)


def differences(one, separate, *, is_reproducible=True):
    """Return what differs between two outcomes.

    Args:
        is_reproducible: False if results depend on timing or chance even on one host. Numbers and the contents of files
            are then ignored.
    """
    if separate.status != one.status:
        return [f"exit status {separate.status} instead of {one.status}"]
    problems = []
    expected, actual = (_lines(outcome.stdout, is_reproducible) for outcome in (one, separate))
    if expected != actual:
        problems += [line for line in difflib.ndiff(expected, actual) if line.startswith(("-", "+"))]
    expected, actual = (_files(outcome.files, is_reproducible) for outcome in (one, separate))
    for name in sorted(expected.keys() | actual.keys()):
        if expected.get(name) != actual.get(name):
            state = "is missing" if name not in actual else "differs" if name in expected else "is new"
            problems.append(f"{name} {state}")
    if one.generators != separate.generators:
        problems.append(f"the global generators continue with {separate.generators} instead of {one.generators}")
    return problems


def _lines(output, is_reproducible):
    """Return the masked lines of an output. Those of workers come last, since they may arrive at any time."""
    output = output.replace(". No other member can provide it either", "")  # the end of an error, if there are members
    lines = [" ".join(VOLATILE.sub("#", line).split()) for line in output.splitlines()]
    if not is_reproducible:
        return sorted({re.sub(r"-?[\d#][\d#,.e-]*", "#", line) for line in lines})
    return [line for line in lines if not WORKER_LINE.match(line)] + sorted(filter(WORKER_LINE.match, lines))


def _files(files, is_reproducible):
    return {re.sub("[0-9a-f]{8,}", "#", name): digest if is_reproducible else "" for name, digest in files.items()}
