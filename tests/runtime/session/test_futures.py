"""The thread that completes the futures of ObjectRefs."""

import weakref
from concurrent.futures import Future
from unittest.mock import Mock

import pytest

from tests.until import until
from zmesh._runtime.session.futures import Futures


class CancelledAtTheLastMoment(Future):
    def set_result(self, result):
        self.cancel()
        super().set_result(result)

    def set_exception(self, exception):
        self.cancel()
        super().set_exception(exception)


@pytest.fixture
def futures():
    futures = Futures(Mock())
    yield futures
    futures.close()


@pytest.mark.parametrize("action", [lambda: 1, lambda: 1 / 0], ids=["value", "error"])
def test_cancelling_a_future_as_it_completes_does_not_block_later_futures(futures, action):
    later = Future()
    futures.settle_later(CancelledAtTheLastMoment(), action)
    futures.settle_later(later, lambda: 7)
    assert later.result(timeout=30) == 7


def test_value_of_the_last_completed_future_is_freed_when_the_future_is_deleted(futures):
    future = Future()
    futures.settle_later(future, set)
    value = weakref.ref(future.result(timeout=30))
    del future
    until(lambda: value() is None)
