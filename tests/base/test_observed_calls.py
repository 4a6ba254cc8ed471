"""An observer neither adds exceptions to a call nor hides those of a signal handler."""

import builtins
import io
import pickle
import tarfile
import types

import pytest

from zmesh._base.observed_calls import observe, observing_open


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


def test_open_is_observed_only_during_the_block_and_a_kept_wrapper_stays_usable(tmp_path):
    path, original, opened = str(tmp_path / "a.tar"), open, []
    with observing_open(lambda frame, *args: opened.append(args)):
        kept = open
        tarfile.open(path, "w").close()
        (tmp_path / "a.tar").read_bytes()
    open(path).close()
    assert [(str(file), mode) for file, mode in opened] == [(path, "wb"), (path, "rb")]
    assert builtins.open is io.open is tarfile.bltn_open is original
    assert pickle.loads(pickle.dumps(kept)) is original
