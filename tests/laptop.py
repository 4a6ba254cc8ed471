"""Runs a program on one host, or from a laptop on two hosts that share only loopback and the installed packages.

Unlike those of `--separate-hosts`, these hosts work in a namespace whose only interface is loopback. Needs root.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

from tests.hosts.cluster import ZMESH
from tests.separate.startup import sitecustomize
from tests.warning_recorder import recorder_variables

PLACES = ("one host", "laptop")


def _resolving(name, address, folder):
    """Return the prefix of a command for which a name has this address."""
    (folder / address).write_text(f"{Path('/etc/hosts').read_text()}\n{address} {name}\n")
    return ["unshare", "--mount", "sh", "-ec", f'mount --bind {folder / address} /etc/hosts; exec "$@"', "sh"]


class Project:
    """The directory of a program.

    Args:
        tunnel: A name that is 127.0.0.1 only on the laptop, so that hosts do not reach its servers by that name.
        host_variables: Those of the hosts, which have none of this process.
    """

    def __init__(self, top, place, tunnel="", **host_variables):
        self.path, self._variables = top / "laptop" / "project", {"ZMESH_RESULTS_DIR": str(top / "laptop" / "results")}
        self.path.mkdir(parents=True)
        self._enter = []
        if tunnel:
            self._enter = _resolving(tunnel, "127.0.0.1", top)
        if place == "one host":
            return
        shared = {"XDG_CONFIG_HOME": str(top / "config")}
        subprocess.run([ZMESH, "key", "create"], env=os.environ | shared, check=True, capture_output=True)
        workers = []
        for name in "ab":
            (top / name).mkdir()
            variables = {"HOME": top / name, "XDG_RUNTIME_DIR": "/run", "PATH": os.environ["PATH"]}
            variables["TMPDIR"] = "/run"  # the laptop would take a host's entries in /tmp for its own, and fence them
            variables |= shared | recorder_variables() | host_variables
            mounts = f"for path in {top}/laptop /run /dev/shm; do mount -t tmpfs -o mode=700 none $path; done"
            enter = [
                "unshare",
                "--mount",
                "--uts",
                "sh",
                "-ec",
                f'cd /; hostname host-{name}; {mounts}; exec "$@"',
                "sh",
            ]
            if tunnel:
                enter += _resolving(tunnel, "127.0.0.2", top)
            assignments = [f"{key}={value}" for key, value in variables.items()]
            workers.append({"address": "127.0.0.1", "python": [*enter, "env", "-i", *assignments, sys.executable]})
        layout = {"role": "client", "address": "127.0.0.1", "config_home": str(top / "config"), "workers": workers}
        paths = filter(None, [str(Path(sitecustomize.__file__).parent), os.environ.get("PYTHONPATH")])
        self._variables |= shared | {sitecustomize.LAYOUT: json.dumps(layout), "PYTHONPATH": os.pathsep.join(paths)}

    def run(self, source, *arguments, status=0):
        """Run a script, and return the completed process."""
        (self.path / "main.py").write_text(source)
        command = [*self._enter, sys.executable, "main.py", *map(str, arguments)]
        variables = os.environ | self._variables
        done = subprocess.run(command, cwd=self.path, env=variables, capture_output=True, text=True, check=False)
        assert done.returncode == status, done.stdout[-2000:] + done.stderr[-6000:]
        return done
