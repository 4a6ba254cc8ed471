"""A job and a Serve application that tests run on a cluster."""

import json
import pathlib
import sys
from typing import Any

from tests.hosts.cluster import ZMESH, Cluster
from tests.until import until


class Job:
    """A job that logs the PID of each attempt in a shared directory, and exits once the file `end` exists there."""

    def __init__(self, cluster: Cluster, restarts: int) -> None:
        self.cluster = cluster
        self.folder = pathlib.Path(cluster.hosts.config_home)
        wait = f"while [ ! -e {self.folder}/end ]; do sleep 0.1; done; exit 7"
        command = f"echo $$ >> {self.folder}/pids; {wait}"
        self.id = self.zmesh(0, "submit", "--restarts", str(restarts), "--", command).split()[-1]

    def zmesh(self, host: int, *arguments: str, code: int = 0) -> str:
        """Run `zmesh job` on a host."""
        done = self.cluster.hosts.run(host, [ZMESH, "job", *arguments], 120, cwd=self.cluster.hosts.home(host))
        assert done.returncode == code, done.stderr
        output: str = done.stdout
        return output

    def row(self, host: int) -> dict[str, Any]:
        """Return the job's record as a host reports it."""
        return next(row for row in json.loads(self.zmesh(host, "list", "--json")) if row["id"] == self.id)

    def node(self) -> str:
        """Wait until the submitting host sees the job running, and return the job's node."""
        until(lambda: self.row(0)["state"] == "RUNNING")
        node_id: str = self.row(0)["node"]
        return node_id

    def pids(self) -> list[int]:
        """Return the PID of each attempt that has started."""
        file = self.folder / "pids"
        return [int(line) for line in file.read_text().split()] if file.exists() else []


DEPLOY = """
from zmesh import serve
async def version(request): return "VERSION"
serve.run(version, num_replicas=REPLICAS)
print(json.dumps(serve.status().applications["default"].status))
"""


FETCH = """
import urllib.request
try: print(urllib.request.urlopen("http://127.0.0.1:8000/", timeout=60).read().decode())
except OSError as error: print(type(error).__name__)
"""


def deploy(cluster: Cluster, host: int, version: str, replicas: int) -> None:
    code = DEPLOY.replace("VERSION", version).replace("REPLICAS", str(replicas))
    assert cluster.ask(host, code, seconds=120) == "RUNNING"


def fetch(cluster: Cluster, host: int) -> str:
    """Send an HTTP request from a host to itself. Return the body, or the name of the error."""
    output: str = cluster.hosts.run(host, [sys.executable, "-c", FETCH], timeout=120).stdout.strip()
    return output
