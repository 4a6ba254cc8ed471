"""A PostgreSQL server on loopback."""

import contextlib
import os
import subprocess
import tempfile

from tests.ports import free_ports
from tests.s3 import SERVERS


@contextlib.contextmanager
def serving():
    """Run a server, and yield its connection string."""
    programs, port = os.environ[SERVERS], free_ports()
    with tempfile.TemporaryDirectory() as folder:
        # PostgreSQL refuses to run as root. Another account might not reach the checkout, so only the ID changes.
        as_user = ["unshare", "--map-user=65534", "--map-group=65534"] if os.getuid() == 0 else []

        def run(program, *arguments):
            command = [*as_user, f"{programs}/{program}", "--pgdata", folder, *arguments]
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL)

        run("initdb", "--username=test", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync")
        run("pg_ctl", "start", "--log", f"{folder}/log", "--options", f"-F -h 127.0.0.1 -p {port} -k {folder}")
        try:
            yield f"postgresql://test@127.0.0.1:{port}/postgres"
        finally:
            run("pg_ctl", "stop", "--mode=immediate")
