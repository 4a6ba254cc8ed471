"""`ulimit -f` also limits shared memory: errors say so, and the node survives."""

import subprocess
import sys

import pytest

PROGRAM = """
import os, resource, time, pytest, zmesh
from zmesh._runtime.monitoring.recorder import RECORDER_BYTES
resource.setrlimit(resource.RLIMIT_FSIZE, (RECORDER_BYTES, RECORDER_BYTES))
zmesh.init("local", num_cpus=2)
large = bytes(2 * RECORDER_BYTES)
for action in (
    lambda: zmesh.put(large),
    lambda: zmesh.remote(len).remote(large),
    lambda: zmesh.get(zmesh.remote(lambda count: bytes(count)).remote(len(large))),
):
    with pytest.raises(zmesh.exceptions.StoreFullError, match="ulimit -f"):
        action()
nap = zmesh.remote(lambda: time.sleep(0.1) or os.getpid())
assert len(set(zmesh.get([nap.remote() for _ in range(4)]))) == 1, "there is room for one worker"
"""


@pytest.mark.slow
def test_objects_above_the_file_size_limit_are_refused_and_tasks_still_run():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
