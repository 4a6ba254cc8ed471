"""An upgrade names a program that is too busy to respond."""

from types import SimpleNamespace

import pytest

import zmesh
from zmesh._install import running_work

PROGRAM = {"state": "RUNNING", "id": "node1", "node": "node", "command": "python work.py"}


@pytest.mark.parametrize(
    ("silences", "expected"),
    [(2, "program python work.py"), (9, "whatever runs in a process that does not respond: pid 7")],
)
def test_a_silent_program_is_asked_again_and_then_named(monkeypatch, silences, expected):
    replies = [{"rows": [], "silent": ["pid 7"]}] * silences + [{"rows": [PROGRAM], "silent": []}]
    monkeypatch.setattr(running_work, "Watch", lambda: SimpleNamespace(jobs=lambda: replies.pop(0)))
    monkeypatch.setattr(zmesh, "get_runtime_context", lambda: SimpleNamespace(get_job_id=str))
    assert list(running_work._programs_and_jobs()) == [expected]
