"""What a node does with the results of its `--leave-when` command."""

import errno
import types

import pytest

from zmesh._runtime.autoscaling.commands import Commands
from zmesh._runtime.autoscaling.termination_notice import TerminationNotice
from zmesh._runtime.host import processes
from zmesh._runtime.node.log import log_line


@pytest.mark.parametrize(
    ("code", "output", "lines"), [(1, "", 0), (22, "", 0), (126, "", 1), (127, "", 1), (-9, "", 1), (1, "a\nb", 1)]
)
def test_failing_preemption_check_is_logged_once_and_polling_continues(capfd, code, output, lines):
    results, left = iter([(code, output)] * 3 + [(0, "")]), []
    commands = types.SimpleNamespace(run=lambda text, seconds, then: then(*next(results)))
    timers = types.SimpleNamespace(set=lambda at, call: call(at))
    TerminationNotice("ask", commands, timers, lambda: left.append(True), log_line).poll(0.0)
    assert left == [True]
    assert len(capfd.readouterr().err.splitlines()) == lines


def test_preemption_check_that_cannot_start_is_treated_as_a_failed_check(monkeypatch):
    def refuse(text, output):
        raise OSError(errno.EAGAIN, "no more processes")

    monkeypatch.setattr(processes, "start_command", refuse)
    results, timers = [], types.SimpleNamespace(set=lambda at, call: call(at))
    Commands(None, timers).run("true", 5.0, lambda *result: results.append(result))
    assert results == [(126, "[Errno 11] no more processes")]
