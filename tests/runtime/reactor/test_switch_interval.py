import sys

import pytest

from zmesh._runtime.reactor.switch_interval import SwitchInterval


@pytest.fixture
def interval():
    yield SwitchInterval()
    sys.setswitchinterval(0.005)


def test_any_interval_is_restored_exactly(interval):
    for microseconds in range(1, 10_000):
        sys.setswitchinterval(microseconds / 1e6)
        original = sys.getswitchinterval()
        interval.shorten(0.0)
        interval.shorten(0.5)
        assert sys.getswitchinterval() <= min(original, 0.0001)
        interval.restore()
        assert sys.getswitchinterval() == original


def test_an_interval_that_the_program_sets_meanwhile_is_kept(interval):
    interval.shorten(0.0)
    sys.setswitchinterval(0.5)
    interval.restore()
    assert sys.getswitchinterval() == 0.5
