import os

import pytest

from tests.hosts.namespaces import why_not
from tests.hosts.share.machines import FULL, UID, Machines


@pytest.fixture(scope="package", autouse=True)
def _is_possible():
    if why_not() or not os.path.exists("/dev/fuse"):
        pytest.skip(why_not() or "the kernel has no FUSE")


@pytest.fixture(scope="package")
def _lab(_is_possible):
    with Machines(FULL, FULL) as machines:
        yield machines


@pytest.fixture
def lab(_lab):
    yield _lab
    for log in (_lab.path(host, f"/tmp/zmesh-{UID}/default/log") for host in (1, 2)):
        text = log.read_text()
        log.write_text("")
        assert "Traceback" not in text, text
