"""A host that runs nodes and programs of several releases."""

import json
import os
import re
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

CURRENT = ""  # stands for the directory of this release, which is installed


class Host:
    """Runs commands and programs of any release, with one runtime directory and one key."""

    def __init__(self, home):
        self.home = home
        Path(home, "run").mkdir(0o700)

    def environment(self, release):
        places = {"XDG_RUNTIME_DIR": f"{self.home}/run", "XDG_CONFIG_HOME": f"{self.home}/config"}
        return os.environ | places | {"PYTHONPATH": str(release)}

    def python(self, release, *arguments):
        return subprocess.run(
            [sys.executable, *arguments],
            cwd=self.home,
            env=self.environment(release),
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )

    def zmesh(self, release, *arguments):
        return self.python(release, "-c", "from zmesh_cli.main import main; main(prog_name='zmesh')", *arguments)

    def up(self, release, name, *options):
        """Start a node, and return its address."""
        done = self.zmesh(release, "up", "--name", name, "--num-cpus", "1", *options)
        assert done.returncode == 0, done.stderr
        return re.search(r"address (\S+:\d+)", done.stdout)[1]

    def status(self, name, release=CURRENT):
        done = self.zmesh(release, "status", "--node", name, "--json")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def close(self):
        assert self.zmesh(CURRENT, "down", "--all", "--now").returncode == 0


@contextmanager
def temporary_host():
    with tempfile.TemporaryDirectory(prefix="zt-") as home:
        host = Host(home)
        yield host
        host.close()
