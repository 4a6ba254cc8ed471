"""A wait that times out or is interrupted removes its listeners."""

import threading
from unittest.mock import Mock

import pytest

from zmesh._runtime.reactor.waiter import is_awaited
from zmesh._runtime.session.session import Session
from zmesh._wire.messages import PENDING
from zmesh.exceptions import GetTimeoutError


@pytest.mark.parametrize(
    ("wait", "error"),
    [
        (lambda session, entry: session.get([entry], None), KeyboardInterrupt),
        (lambda session, entry: next(session.completed([entry], None)), KeyboardInterrupt),
        (lambda session, entry: next(session.completed([entry], 0)), GetTimeoutError),
    ],
)
def test_wait_removes_its_listener_after_a_timeout_or_interrupt(wait, error):
    entry = Mock(status=PENDING, waiter=None)

    def wait_for(waiter, deadline, prepare=lambda: None):
        prepare()
        assert is_awaited(entry)
        if deadline is None:
            raise KeyboardInterrupt
        return False

    session = Session.__new__(Session)
    session.core, session.reactor, session.wait_for = Mock(), Mock(lock=threading.Lock()), wait_for
    with pytest.raises(error):
        wait(session, entry)
    assert not is_awaited(entry)
