"""The parts of a node keep working when descriptors or disk space run out."""

import errno
import os
import socket
import time
from unittest.mock import Mock

from tests.runtime.network.bulk_harness import extent_of, file_with
from zmesh import _system
from zmesh._core.timers import Timers
from zmesh._runtime.autoscaling.commands import Commands
from zmesh._runtime.host import processes
from zmesh._runtime.monitoring.dashboard import DashboardProcess
from zmesh._runtime.node import job_logs
from zmesh._runtime.node.main import Node
from zmesh._runtime.store import spill_files
from zmesh._runtime.store.server import SegmentServer
from zmesh._wire.messages.monitoring import Query


def no_descriptor(*args):
    raise OSError(errno.EMFILE, "Too many open files")


def test_job_log_loses_only_the_affected_line_when_its_file_cannot_be_opened_or_written(tmp_path, monkeypatch):
    logs, job, pwrite = job_logs.JobLogs(str(tmp_path)), bytes(16), os.pwrite
    with monkeypatch.context() as patch:
        patch.setattr(job_logs, "_File", no_descriptor)
        logs.add(job, 1, b"", 1, [("f", b"lost", b"")], 1.0)
    logs.add(job, 1, b"", 1, [("f", b"first", b"")], 2.0)
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", lambda fd, data, offset: pwrite(fd, data[:-4], offset))
        logs.add(job, 1, b"", 1, [("f", b"torn", b"")], 3.0)
    logs.add(job, 1, b"", 1, [("f", b"last", b"")], 4.0)
    rows, _ = logs.query(Query(1, ["line"], {}, 0.0, 10, 0.0, []), Mock(), 0.0)
    logs._jobs[job][0].close()
    assert [row.text for row in rows] == ["last", "first"]


def test_store_pauses_accepting_connections_when_file_descriptors_run_out(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    server = SegmentServer("store", 1 << 20)
    (listener,) = server.filenos()
    node = Mock(_segments=server, _timers=Timers())
    monkeypatch.setattr(type(server._listener), "accept", no_descriptor)
    Node._on_segments(node, listener)
    server.close()
    node._watch.remove.assert_called_once_with(listener)
    node._watch_segments.assert_not_called()
    node._timers.tick(time.monotonic() + 10)
    node._watch_segments.assert_called_once()
    assert "Too many open files" in capfd.readouterr().err


def test_spilling_starts_a_new_file_at_the_file_size_limit(tmp_path, monkeypatch):
    copy = spill_files._copy

    def limited_copy(to, source, start, nbytes):
        if os.lseek(to, 0, os.SEEK_CUR) + nbytes > 6000:
            raise OSError(errno.EFBIG, "File too large")
        return copy(to, source, start, nbytes)

    monkeypatch.setattr(spill_files, "_copy", limited_copy)
    monkeypatch.setattr(spill_files, "FREE_SHARE", 0.0)
    disk, extent, done = spill_files.SpillDisk(str(tmp_path)), extent_of(file_with(bytes(8192))), Mock()
    for nbytes in (4096, 4096, 8192, 4096):
        disk._write(extent, nbytes, done)
    disk.run_callbacks()
    disk.close()
    assert [call.args[0] is not None for call in done.call_args_list] == [True, True, False, True]


def test_command_fails_if_its_process_cannot_be_monitored(monkeypatch):
    monkeypatch.setattr(_system, "watch_process", no_descriptor)
    timers, then = Timers(), Mock()
    Commands(Mock(), timers).run("sleep 60", 60, then)
    timers.tick(time.monotonic() + 1)
    then.assert_called_once_with(126, "[Errno 24] Too many open files")


def test_dashboard_start_is_retried_if_its_process_cannot_be_spawned_or_monitored(monkeypatch):
    child, timers, log = Mock(), Mock(), Mock()
    monkeypatch.setattr(socket, "create_server", Mock())
    monkeypatch.setattr(processes, "start_dashboard", Mock(side_effect=[BlockingIOError(), child]))
    monkeypatch.setattr(_system, "watch_process", no_descriptor)
    dashboard = DashboardProcess("node", 0, Mock(), timers, log)
    dashboard.start(0.0)
    dashboard.start(0.0)
    assert timers.set.call_count == log.call_count == 2
    child.terminate.assert_called_once()


def test_a_client_whose_process_cannot_be_monitored_is_disconnected_with_the_reason(monkeypatch):
    monkeypatch.setattr("zmesh._runtime.node.main.open_pidfd", no_descriptor)
    node = Mock()
    Node._watch_client(node, b"client")
    peer, reason, _ = node.core.expel.call_args.args
    assert peer == b"client"
    assert "Too many open files" in reason
