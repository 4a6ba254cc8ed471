"""The parts of a node keep working when descriptors or disk space run out."""

import errno
import os
from unittest.mock import Mock

from zmesh._runtime.node import job_logs
from zmesh._wire.messages.monitoring import Query


def no_descriptor(*args):
    raise OSError(errno.EMFILE, "Too many open files")


def test_only_output_that_cannot_be_written_is_lost(tmp_path, monkeypatch):
    logs, job, pwrite = job_logs.JobLogs(str(tmp_path)), bytes(16), os.pwrite
    with monkeypatch.context() as patch:
        patch.setattr(job_logs, "_File", no_descriptor)
        logs.add(job, 1, 1, [("f", b"lost")], 1.0)
    logs.add(job, 1, 1, [("f", b"first")], 2.0)
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", lambda fd, data, offset: pwrite(fd, data[:-4], offset))
        logs.add(job, 1, 1, [("f", b"torn")], 3.0)
    logs.add(job, 1, 1, [("f", b"last")], 4.0)
    rows, _ = logs.query(Query(1, ["line"], {}, 0.0, 10, 0.0, []), Mock(), 0.0)
    logs._jobs[job][0].close()
    assert [row.text for row in rows] == ["last", "first"]
