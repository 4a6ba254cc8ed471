"""A submission that raises under the reactor's lock must not leave Ctrl-C deferred."""

from unittest.mock import Mock

import pytest

from zmesh._runtime.host.interrupts import GuardedLock
from zmesh._runtime.session.actors import Actors
from zmesh._runtime.session.tasks import Tasks


def test_failed_task_submission_does_not_leave_the_event_loop_lock_marked_as_held():
    tasks = Mock(_reactor=Mock(lock=GuardedLock()))
    tasks._core.submission.submit.side_effect = MemoryError
    tasks._session.values.pack_call.return_value = b"", None
    with pytest.raises(MemoryError):
        Tasks.submit(tasks, Mock(held=()), (), {})
    assert tasks._reactor.lock.holder == 0


def test_failed_actor_call_does_not_leave_the_event_loop_lock_marked_as_held():
    session = Mock(reactor=Mock(lock=GuardedLock()))
    session.core.actors.find.side_effect = MemoryError
    actors = Mock(_session=session, pack=Mock(return_value=(b"", None)))
    with pytest.raises(MemoryError):
        Actors.call(actors, Mock(), "Counter", Mock(), (), {}, ordered=True, pending_max=0)
    assert session.reactor.lock.holder == 0
