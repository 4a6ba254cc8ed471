"""Fetches the zip archive of a runtime_env package in a child process, for a worker that must not do so itself.

A worker that is about to exec can connect to its node only once. A worker that is about to install packages would
import the node's NumPy to read the archive, and could then not load another version.
"""

import subprocess
import sys

from zmesh._runtime.worker.virtual_environments import TAIL_CHARS
from zmesh.exceptions import RuntimeEnvError

TIMEOUT_S = 1800.0
_NODE_PATH = list(sys.path)  # the fork server imports this module, before any job has changed the path
_FETCH = """
import sys; sys.path[:] = {path!a}
from zmesh._runtime.connect.connect import connect
from zmesh._runtime.session.object_ref import ObjectRef
session = connect("auto", {{}}, log_to_driver=False, parent_node={node!a})
ref = ObjectRef(session.values.borrow({oid!a}), session)
sys.stdout.buffer.write(session.get([ref._entry], None)[0])
session.shutdown()
"""


def fetch_in_child(node_directory: str, oid: bytes) -> bytes:
    """Return the archive with this ObjectID.

    Raises:
        RuntimeEnvError: The archive is lost, or did not arrive in time.
    """
    problem = "the program's files are unavailable"
    command = [sys.executable, "-P", "-c", _FETCH.format(path=_NODE_PATH, node=node_directory, oid=oid)]
    try:
        child = subprocess.run(command, capture_output=True, timeout=TIMEOUT_S)
    except subprocess.TimeoutExpired:
        raise RuntimeEnvError(f"{problem} after {TIMEOUT_S:g} s") from None
    if child.returncode:
        raise RuntimeEnvError(f"{problem}:\n{child.stderr[-TAIL_CHARS:].decode(errors='replace')}")
    return child.stdout
