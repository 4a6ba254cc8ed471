"""Driver programs that tests run in subprocesses."""

import os
import pathlib
import subprocess
import sys

from zmesh import lifecycle

COUNTER = """
import os, sys, time
import numpy
import zmesh

@zmesh.remote
class Counter:
    def __init__(self, start=0, inside=None):
        self.count, self.inside = start, inside
    def add(self, n=1):
        self.count += n
        print("count is", self.count)
        return self.count
    def where(self):
        return zmesh.get_runtime_context().get_node_id()
    def pid(self):
        return os.getpid()
    def read(self):
        return float(zmesh.get(self.inside[0]).sum())
    def end(self):
        zmesh.actor.exit_actor()
"""


class Programs:
    """Runs driver programs in subprocesses, each connected to a named node."""

    def __init__(self, directory: pathlib.Path) -> None:
        self.directory = directory
        self.running: list[subprocess.Popen[str]] = []

    def start(self, node: lifecycle.RunningNode, code: str) -> "subprocess.Popen[str]":
        process = subprocess.Popen(
            [sys.executable, "-c", f"{COUNTER}\nzmesh.init({node.name!r})\n{code}"],
            cwd=self.directory,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.running.append(process)
        return process

    def run(self, node: lifecycle.RunningNode, code: str) -> str:
        """Run a program to completion and return its last line of output."""
        process = self.start(node, code)
        out, err = process.communicate(timeout=60)
        assert process.returncode == 0, err
        return (out.strip().splitlines() or [""])[-1]

    def close(self) -> None:
        for process in self.running:
            process.kill()
            process.communicate()


def run_program(tmp_path: pathlib.Path, code: str, **more: str) -> "subprocess.CompletedProcess[str]":
    """Run a program in an empty directory, isolated from the user's nodes. Its actor class `Log` writes to a file."""
    (tmp_path / "run").mkdir(mode=0o700, exist_ok=True)
    (tmp_path / "program.py").write_text(
        f"""
import atexit, os, sys, time, zmesh
@zmesh.remote
class Log:
    def __init__(self):
        self.file = open("out.txt", "w")
    def write(self, line):
        self.file.write(f"{{line}}\\n")
    def pid(self):
        return os.getpid()
{code}"""
    )
    return subprocess.run(
        [sys.executable, "program.py"],
        cwd=tmp_path,
        env=os.environ | {"XDG_RUNTIME_DIR": str(tmp_path / "run")} | more,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
