"""The debugging sessions that a worker retains."""

from zmesh._runtime.monitoring.debugger import SESSIONS_MAX, Debugger


class ContinuingPdb:
    def __init__(self, stdin, **options):
        self.session = stdin

    def set_trace(self, frame):
        self.session.resume(stops_again=False)


def test_finished_debugger_sessions_are_evicted_only_above_the_session_limit(monkeypatch):
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    monkeypatch.setattr("pdb.Pdb", ContinuingPdb)
    debugger = Debugger()
    for _ in range(SESSIONS_MAX + 1):
        debugger.open()
    assert not debugger.handle_query({"worker": debugger.peer, "number": 1})
    assert debugger.handle_query({"worker": debugger.peer, "number": 2})
