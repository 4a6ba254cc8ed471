"""The node closes the pipes of workers that are never forked."""

import errno
import os
from unittest.mock import Mock, patch

import pytest

from zmesh._runtime.worker.forkserver import ForkServer


def test_the_first_pipe_is_closed_if_the_second_cannot_be_opened():
    pipe = os.pipe()
    with patch("os.pipe", side_effect=[pipe, OSError(errno.EMFILE, "full")]), pytest.raises(OSError, match="full"):
        ForkServer(Mock(), 0).spawn(b"worker", 0)
    for fd in pipe:
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(fd)


def test_dropping_a_jobs_forkserver_closes_the_pipes_of_queued_spawn_requests():
    branch = ForkServer(Mock(sendmsg=Mock(side_effect=BlockingIOError)), 0)
    readers = branch.spawn(b"worker", 0)
    branch.drop()
    for fd in readers:
        assert os.read(fd, 1) == b""
        os.close(fd)
