"""zmesh's reducers apply to its own pickles only, and `shutdown` restores the functions that `init` wrapped."""

import copyreg
import os
import pickle
import subprocess
import sys
import threading

import numpy as np
import pytest

from tests.runtime.values.support import inline
from tests.until import HANGS_S
from zmesh import stored
from zmesh._base import pickling
from zmesh._runtime.program import wrapped_functions
from zmesh._runtime.values import serialization
from zmesh._runtime.values.snapshots import Snapshot


class Locked:
    """Cannot be pickled without a reducer."""

    def __init__(self, number):
        self.number, self.lock = number, threading.Lock()


def reduce_locked(value):
    return Locked, (value.number,)


ROUND_TRIPS = {
    "value": inline,
    "closure": lambda value: inline(lambda: value)(),
    "error": lambda value: pickle.loads(serialization.dumps_error(ValueError(value))[0]).args[0],
    "executor": lambda value: pickle.loads(serialization.pack_split(value, "value")[0].data),
    "library": lambda value: pickle.loads(pickling.cloud_dumps(value)),
    "stored": lambda value: stored.loads(stored.dumps(value)),
    "stored by value": lambda value: stored.loads(stored.cloud_dumps(value)),
    "checkpoint": lambda value: stored.loads(stored.pack(value, "value").data),
}


@pytest.mark.parametrize("path", ROUND_TRIPS)
def test_registered_reducer_applies_to_zmesh_but_not_to_pickle(monkeypatch, path):
    monkeypatch.setitem(pickling.REDUCERS, Locked, reduce_locked)
    assert ROUND_TRIPS[path](Locked(7)).number == 7
    with pytest.raises(TypeError, match="cannot pickle"):
        pickle.dumps(Locked(7))


@pytest.mark.parametrize("path", ROUND_TRIPS)
def test_reducer_added_to_copyreg_later_still_applies(monkeypatch, path):
    monkeypatch.setitem(pickling.REDUCERS, threading.Event, lambda _: (threading.Event, ()))
    ROUND_TRIPS[path](1)
    monkeypatch.setitem(copyreg.dispatch_table, Locked, reduce_locked)
    assert ROUND_TRIPS[path](Locked(7)).number == 7
    monkeypatch.setitem(copyreg.dispatch_table, Locked, lambda _: (Locked, (8,)))
    assert ROUND_TRIPS[path](Locked(7)).number == 8


def test_change_detection_and_memoization_keys_use_registered_reducers(monkeypatch):
    digests = pytest.importorskip("zmesh._memo.digests")
    with monkeypatch.context() as patch:
        patch.setitem(copyreg.dispatch_table, Locked, reduce_locked)
        expected = digests.digest(Locked(7), str)
    monkeypatch.setitem(pickling.REDUCERS, Locked, reduce_locked)
    assert digests.digest(Locked(7), str) == expected
    assert not Snapshot("value", Locked(7)).differs()


def test_arrow_arrays_and_memmaps_leave_copyreg_unchanged(tmp_path):
    from zmesh._parallel.memmaps import ByReference

    array = pytest.importorskip("pyarrow").array(range(10_000))
    memmap = np.memmap(tmp_path / "data", mode="w+", shape=3)
    assert inline(array[5:8]).offset == 0
    inline(ByReference({"map": memmap}))["map"][:] = 7
    assert memmap.tolist() == [7, 7, 7]
    assert not {type(array), np.memmap} & copyreg.dispatch_table.keys()


def test_restoring_os_functions_keeps_a_patch_that_other_code_installed(monkeypatch):
    monkeypatch.setattr(wrapped_functions, "_replaced", [])
    monkeypatch.setattr(os, "putenv", os.putenv)
    chdir, supports_fd = os.chdir, set(os.supports_fd)
    wrapped_functions.wrap(wrapped_functions.IN_WORKER)
    replacement = os.putenv = lambda name, value: None
    wrapped_functions.restore()
    assert (os.putenv, os.chdir, os.supports_fd) == (replacement, chdir, supports_fd)


SESSIONS = """
import contextlib, os, signal, sys, zmesh

def hooks():
    return os.chdir, os.fchdir, os.putenv, os.unsetenv, sys.excepthook, signal.getsignal(signal.SIGINT)

sys.ps1 = ">>> "
before, read = hooks(), zmesh.remote(lambda: os.environ["COLOR"])
with contextlib.suppress(zmesh.exceptions.NotRunningError):
    zmesh.init("no-such-node")
assert hooks() == before
for session in "12":
    with zmesh.init("local", num_cpus=1):
        assert hooks() != before
        for color in ("red", "blue"):
            os.environ["COLOR"] = color + session
            assert zmesh.get(read.remote()) == color + session
    assert hooks() == before
"""


@pytest.mark.slow
def test_shutdown_restores_the_hooks_and_the_next_session_installs_them_again():
    subprocess.run([sys.executable, "-c", SESSIONS], check=True, timeout=HANGS_S)


def test_a_module_whose_name_begins_with_zmesh_may_be_the_users(tmp_path):
    from zmesh._runtime.values.change_detection import _file_of

    module = type(sys)("module")
    module.__file__ = str(tmp_path / "module.py")
    assert [name for name in ("zmesh_utils", "zmesh.a", "zmesh_cli.a") if _file_of(name, module)] == ["zmesh_utils"]
