"""The descriptors that `zmesh map` opens for a job."""

import errno
import fcntl
import os
import resource
from unittest.mock import Mock

import pytest

from cli.map.jobs.process import Process
from cli.map.jobs.shell import Shell
from cli.map.jobs.task import JobEnvironment, Task
from zmesh import _system


def start(task):
    return Process(task, JobEnvironment(on_origin=False, shell_here=Shell("/bin/sh", dict(os.environb), [])), 1, 2)


@pytest.mark.parametrize(("owner", "name"), [(Shell, "start"), (_system, "watch_process")])
def test_a_job_that_fails_to_start_does_not_leak_pipes(monkeypatch, owner, name):
    monkeypatch.setattr(owner, name, Mock(side_effect=OSError(errno.ENOMEM, "no memory")))
    before = len(list(_system.open_descriptors()))
    with pytest.raises(OSError, match="no memory"):
        start(Task("cat # >(", given=b"input"))
    assert len(list(_system.open_descriptors())) <= before


def test_a_job_with_a_high_file_descriptor_number_can_be_awaited_and_terminated(monkeypatch, request):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    request.addfinalizer(lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard)))
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2048), hard))
    watch = _system.watch_process

    def watch_high(pid):
        low = watch(pid)
        high = fcntl.fcntl(low, fcntl.F_DUPFD_CLOEXEC, 1024)
        os.close(low)
        return high

    monkeypatch.setattr(_system, "watch_process", watch_high)
    with start(Task("exec sleep 600")) as process:
        assert not process.wait(0)
    with start(Task("true")) as process:
        assert process.wait(60)
