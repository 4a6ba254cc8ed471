"""Threads take turns to compare their arguments with those of earlier calls."""

from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

from tests.until import HANGS_S
from zmesh._runtime.session import repeated_arguments


def test_a_thread_continues_without_its_turn_if_another_keeps_that(monkeypatch):
    monkeypatch.setattr(repeated_arguments, "TURN_WAIT_S", 0.01)
    repeated = repeated_arguments.RepeatedArguments(Mock())

    def has_turn():
        repeated.take_turn()
        is_owner = repeated._turn._is_owned()
        repeated.end_turn()
        return is_owner

    with ThreadPoolExecutor(1) as other:
        repeated.take_turn()
        try:
            # The second call shows that the first has not ended this thread's turn.
            assert [other.submit(has_turn).result(HANGS_S) for _ in range(2)] == [False, False]
        finally:
            repeated.end_turn()
        assert other.submit(has_turn).result(HANGS_S)
