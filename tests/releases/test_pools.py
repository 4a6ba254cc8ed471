"""Pools work between this release and earlier ones, in both directions."""

from pathlib import Path

import pytest

from tests.releases.history import extract_release
from tests.releases.host import CURRENT, SHARE_A_MESH, temporary_host

PROGRAM = """
import sys, zmesh, config
from zmesh.util.multiprocessing import Pool
zmesh.init(sys.argv[1])
config.RATE = 5
with Pool(1) as pool:
    pool.apply(config.show)
"""


@pytest.mark.slow
@pytest.mark.expects_warnings("pool.old_host")
@pytest.mark.parametrize("is_host_old", [True, False])
@pytest.mark.parametrize("commit", SHARE_A_MESH)
def test_a_pool_runs_on_a_host_of_another_release(commit, is_host_old, tmp_path):
    releases = extract_release(commit, tmp_path), CURRENT
    with temporary_host() as host:
        Path(host.home, "config.py").write_text("RATE = 1\ndef show(): print('rate', RATE)")
        address = host.up(releases[not is_host_old], "worker")
        host.up(releases[is_host_old], "driver", "--join", address, "--num-cpus", "0")
        done = host.python(releases[is_host_old], "-c", PROGRAM, "driver")
    assert done.stdout.endswith("rate 1\n"), done.stderr
    assert (done.stdout == "rate 1\n") == ("Upgrade those hosts" in done.stderr) == is_host_old
