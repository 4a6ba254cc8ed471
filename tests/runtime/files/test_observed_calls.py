"""An observer neither adds exceptions to a call nor hides those of a signal handler."""

import types

import pytest

from zmesh._runtime.files.observed_calls import observe


def observed_by_one_that_raises(error):
    def observer(frame, *args):
        raise error

    owner = types.ModuleType("owner")
    owner.absolute = abs
    observe(owner, "absolute", observer)
    return owner.absolute


@pytest.mark.parametrize("error", [TypeError, ValueError, FileNotFoundError, RuntimeError])
def test_errors_of_the_observer_are_ignored(error):
    assert observed_by_one_that_raises(error)(-1) == 1


@pytest.mark.parametrize("error", [TimeoutError, type("Expired", (Exception,), {}), KeyboardInterrupt])
def test_errors_of_a_signal_handler_reach_the_caller(error):
    with pytest.raises(error):
        observed_by_one_that_raises(error)(-1)
